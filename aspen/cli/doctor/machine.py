"""`aspen doctor` on this machine: data directory, disk, identity, ports, multicast. It needs no node and
changes nothing.
"""

from __future__ import annotations

import fcntl
import os
import shutil
import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from aspen.cli.findings import DoctorFinding, ok, problem, skipped, warning
from aspen.cli.ports import port, wanted_ports
from aspen.config.cluster import ClusterBootstrapConfig, against_readers
from aspen.errors import IdentityError
from aspen.identity import Identity
from aspen.limits import DISK_UNHEALTHY_PERCENT, DISK_WARN_PERCENT

_MULTICAST: Final = ("224.0.0.251", 5353)  # RFC 6762 §3


def machine_findings(config: ClusterBootstrapConfig, *, running: bool) -> Iterator[DoctorFinding]:
    """`running`: whether the node of this configuration runs and therefore has its ports."""
    data_dir = config.data_path
    yield data_directory(data_dir, running=running)
    yield identity_file(config)
    yield disk(data_dir)
    if running:
        yield skipped("ports", "the running node has them")
    else:
        yield from map(port, wanted_ports(config))
    if config.iroh.enable_mdns:
        yield multicast(config.quic_host)
    else:
        yield skipped("multicast", "iroh.enable_mdns is off")


def data_directory(data_dir: Path, *, running: bool) -> DoctorFinding:
    topic = "data directory"
    if not data_dir.exists():
        parent = data_dir.absolute().parent
        if not os.access(parent, os.W_OK):
            says = f"{data_dir} does not exist and {parent} can't be written"
            return problem(topic, says, f"create {data_dir}")
        return ok(topic, f"{data_dir} does not exist yet and will be created")
    if not data_dir.is_dir() or not os.access(data_dir, os.R_OK | os.W_OK | os.X_OK):
        user, owner = os.geteuid(), data_dir.stat().st_uid
        says = f"{data_dir} can't be read and written by user {user} (it belongs to user {owner})"
        return problem(topic, says, f"run as its owner, or: chown -R {user} {data_dir}")
    holder = _holder(data_dir / "lock")
    if holder is not None and not running:
        do = "give --addr and --token of that node, or wait until the process has ended"
        return problem(topic, f"{data_dir} is in use by process {holder}, and no node answers", do)
    return ok(topic, f"{data_dir} can be read and written")


def _holder(lock: Path) -> str | None:
    """The process that uses the data directory, if there is one."""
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


def identity_file(config: ClusterBootstrapConfig) -> DoctorFinding:
    topic = "identity"
    if config.iroh.secret_key is not None:
        return ok(topic, "the key comes from iroh.secret_key")
    file = config.data_path / "identity.key"
    if not file.exists():
        return ok(topic, f"{file} does not exist yet and will be created")
    try:
        command = against_readers(file, config.data_path)
        identity = Identity.load(file)
    except (IdentityError, OSError) as error:
        return problem(topic, str(error), f"restore the node's key file {file}, mode 0600")
    if command is not None:
        return problem(topic, f"other users can read {file}", command)
    return ok(topic, f"endpoint id {identity.z32}")


def disk(data_dir: Path) -> DoctorFinding:
    existing = next(path for path in (data_dir.absolute(), *data_dir.absolute().parents) if path.exists())
    usage = shutil.disk_usage(existing)
    percent = 100 * usage.used / (usage.used + usage.free)
    says = f"the disk of {data_dir} is {percent:.0f} % full"
    if percent >= DISK_UNHEALTHY_PERCENT:
        return problem("disk", says, "free some space: a node without space accepts no writes")
    if percent >= DISK_WARN_PERCENT:
        return warning("disk", says, "free some space before it is full")
    return ok("disk", says)


def multicast(host: str) -> DoctorFinding:
    """Whether this machine lets a socket join the group of multicast DNS."""
    topic = "multicast"
    interface = host if ":" not in host else "0.0.0.0"  # noqa: S104  any interface
    try:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            group = socket.inet_aton(_MULTICAST[0]) + socket.inet_aton(interface)
            sock.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, group)
            sock.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, socket.inet_aton(interface))
            sock.sendto(b"", _MULTICAST)
    except OSError as error:
        return warning(
            topic,
            f"no multicast at {interface}: {error.strerror or error}",
            "allow UDP 5353 to 224.0.0.251 and add a route for it; or set a ticket, peers or "
            "bootstrap_nodes (and set iroh.enable_mdns = false)",
        )
    return ok(topic, f"joined {_MULTICAST[0]} at {interface}")
