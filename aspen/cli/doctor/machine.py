"""The `aspen doctor` checks of the local machine: data directory, disk, identity, ports and multicast.

These checks work without a running node and change nothing.
"""

from __future__ import annotations

import fcntl
import os
import shutil
import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from aspen.base.limits import DISK_UNHEALTHY_PERCENT, DISK_WARN_PERCENT
from aspen.cli.findings import DoctorFinding, ok, problem, skipped, warning
from aspen.cli.node.installed import Unit, has_failed
from aspen.cli.ports import check_port, listen_ports
from aspen.config.cluster import ClusterBootstrapConfig, permission_fix_command
from aspen.errors import IdentityError
from aspen.identity import Identity
from aspen.peers.local_addresses import has_only_ipv6
from aspen.transport.sockets import RESOLVED_STUB_REMEDY, is_resolved_stub_listening

_MDNS_GROUP: Final = ("224.0.0.251", 5353)  # RFC 6762 §3
_DNS_SOCKET: Final = "aspen-dns.socket"
_SOCKET_UNITS: Final = (_DNS_SOCKET, "aspen-https.socket", "aspen-dot.socket", "aspen-doq.socket")


def machine_findings(config: ClusterBootstrapConfig, *, running: bool) -> Iterator[DoctorFinding]:
    """Run the local checks. If the node is `running`, its ports are in use and are not checked."""
    data_dir = config.data_path
    yield check_data_directory(data_dir, running=running)
    yield check_identity(config)
    yield check_disk(data_dir)
    if running:
        yield skipped("ports", "in use by the running node")
    else:
        yield from map(check_port, listen_ports(config))
    if config.iroh.enable_mdns:
        yield check_multicast(config.quic_host)
    else:
        yield skipped("multicast", "iroh.enable_mdns is off")


def socket_unit_findings(service: Unit) -> Iterator[DoctorFinding]:
    """Report the service's failed socket units. The node starts without them, but on other ports."""
    if service.name != "aspen.service":
        return
    for name in filter(has_failed, _SOCKET_UNITS):
        hint = f"`systemctl status {name}` shows why"
        if name == _DNS_SOCKET and is_resolved_stub_listening():
            hint = (
                "systemd-resolved has port 53, so either give the unit one address of this machine with "
                f"`systemctl edit {name}`, or {RESOLVED_STUB_REMEDY}"
            )
        yield problem("ports", f"{name} has failed", hint)


def check_data_directory(data_dir: Path, *, running: bool) -> DoctorFinding:
    topic = "data directory"
    if not data_dir.exists():
        parent = data_dir.absolute().parent
        if not os.access(parent, os.W_OK):
            message = f"{data_dir} does not exist and {parent} is not writable"
            return problem(topic, message, f"create {data_dir}")
        return ok(topic, f"{data_dir} does not exist yet and will be created")
    if not data_dir.is_dir() or not os.access(data_dir, os.R_OK | os.W_OK | os.X_OK):
        user = os.geteuid()
        owner = data_dir.stat().st_uid
        message = f"{data_dir} is not readable and writable by user {user} (it belongs to user {owner})"
        return problem(topic, message, f"run as its owner, or: chown -R {user} {data_dir}")
    holder = lock_holder(data_dir / "lock")
    if holder is not None and not running:
        hint = "pass that node's --addr and --token, or wait for the process to exit"
        return problem(topic, f"{data_dir} is in use by process {holder}, and no node answers", hint)
    return ok(topic, f"{data_dir} is readable and writable")


def lock_holder(lock: Path) -> str | None:
    """Return the ID of the process that has locked the data directory, or None if it is not locked."""
    try:
        descriptor = os.open(lock, os.O_RDONLY | os.O_CLOEXEC)
    except OSError:
        return None
    try:
        fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return os.read(descriptor, 32).decode("ascii", "replace").strip() or "unknown"
    finally:
        os.close(descriptor)
    return None


def check_identity(config: ClusterBootstrapConfig) -> DoctorFinding:
    topic = "identity"
    if config.iroh.secret_key is not None:
        return ok(topic, "the key comes from iroh.secret_key")
    file = config.data_path / "identity.key"
    if not file.exists():
        return ok(topic, f"{file} does not exist yet and will be created")
    try:
        command = permission_fix_command(file, config.data_path)
        identity = Identity.load(file)
    except (IdentityError, OSError) as error:
        return problem(topic, str(error), f"restore the node's key file {file}, mode 0600")
    if command is not None:
        return problem(topic, f"other users can read {file}", command)
    return ok(topic, f"endpoint ID {identity.z32}")


def check_disk(data_dir: Path) -> DoctorFinding:
    # The data directory may not exist yet, so use its closest existing ancestor.
    existing = next(path for path in (data_dir.absolute(), *data_dir.absolute().parents) if path.exists())
    usage = shutil.disk_usage(existing)
    percent = 100 * usage.used / (usage.used + usage.free)
    message = f"the disk of {data_dir} is {percent:.0f} % full"
    if percent >= DISK_UNHEALTHY_PERCENT:
        return problem("disk", message, "free some space, because a full disk blocks writes")
    if percent >= DISK_WARN_PERCENT:
        return warning("disk", message, "free some space before it is full")
    return ok("disk", message)


def check_multicast(host: str) -> DoctorFinding:
    """Check that a socket can join the mDNS multicast group and send to it."""
    topic = "multicast"
    is_ipv6 = ":" in host
    if (is_ipv6 and host != "::") or has_only_ipv6():
        return skipped(topic, "multicast discovery needs IPv4, and this node uses only IPv6")
    interface = "0.0.0.0" if is_ipv6 else host  # noqa: S104  any interface
    try:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            membership_request = socket.inet_aton(_MDNS_GROUP[0]) + socket.inet_aton(interface)
            sock.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, membership_request)
            sock.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, socket.inet_aton(interface))
            sock.sendto(b"", _MDNS_GROUP)
    except OSError as error:
        return warning(
            topic,
            f"multicast does not work on {interface}: {error.strerror or error}",
            "allow UDP port 5353 to 224.0.0.251 and add a route for that address. To do without multicast, "
            "set iroh.enable_mdns = false and use a join ticket, `peers` or `iroh.bootstrap_nodes`",
        )
    return ok(topic, f"joined {_MDNS_GROUP[0]} on {interface}")
