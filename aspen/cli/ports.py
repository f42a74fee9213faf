"""Checks whether a node's ports are free, finds the process that uses a port, and suggests free ports."""

from __future__ import annotations

import errno
import os
import shlex
import socket
import struct
from collections.abc import Iterator, Sequence
from ipaddress import IPv4Address, IPv6Address, ip_address
from pathlib import Path
from typing import Final, NamedTuple

from aspen.cli.findings import DoctorFinding, ok, problem
from aspen.config import ClusterBootstrapConfig, format_address
from aspen.config.listeners import Listeners
from aspen.transport.sockets import port_53_remedy

_MIN_USER_PORT: Final = 1024
_MAX_PORT: Final = 65_535
_PORT_SEARCH_LIMIT: Final = 100
_UDP: Final = socket.SOCK_DGRAM
_TCP: Final = socket.SOCK_STREAM
_SYSTEMD: Final = "process 1 (systemd)"
"""How `port_holder` describes the holder of a socket unit's port."""

_LISTENERS: Final = (
    ("http", "HTTP", "http_addr", _TCP),
    ("admin", "admin HTTP", "admin_addr", _TCP),
    ("dns", "DNS", "dns_port", _UDP),
    ("dns", "DNS", "dns_port", _TCP),
    ("https", "HTTPS", "https_config.port", _TCP),
    ("dot", "DoT", "https_config.dot_port", _TCP),
    ("doq", "DoQ", "https_config.doq_port", _UDP),
)
"""The name of each listener, its service, the setting for its port, and its type of socket."""

# Columns of /proc/net/tcp and /proc/net/udp; see proc_net(5).
_LOCAL_ADDRESS_COLUMN: Final = 1
_STATE_COLUMN: Final = 3
_UID_COLUMN: Final = 7
_INODE_COLUMN: Final = 9
_TCP_LISTEN: Final = "0A"


class ListenPort(NamedTuple):
    """A port that the node would bind."""

    service: str
    setting: str
    host: str
    number: int
    socket_type: socket.SocketKind


class _Socket(NamedTuple):
    """A UDP socket or a listening TCP socket on this machine."""

    address: IPv4Address | IPv6Address
    uid: int
    inode: int


def listen_ports(config: ClusterBootstrapConfig) -> Iterator[ListenPort]:
    yield ListenPort("QUIC", "quic_port", config.quic_host, config.quic_port, _UDP)
    listeners = Listeners(config, sockets={})
    for name, service, setting, socket_type in _LISTENERS:
        for address in listeners.named(name):
            yield ListenPort(service, setting, address.host, address.port, socket_type)


def bind_error(host: str, port: int, socket_type: socket.SocketKind) -> OSError | None:
    """Try to bind the port as a node would. Return the error, or None on success."""
    if port > _MAX_PORT:
        return OSError(errno.EINVAL, "there is no such port")
    try:
        family, _, _, _, address = socket.getaddrinfo(host, port, type=socket_type)[0]
        with socket.socket(family, socket_type) as probe:
            if socket_type is _TCP:
                probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # as a node does
            probe.bind(address)
    except OSError as error:
        return error
    return None


def check_port(listener: ListenPort) -> DoctorFinding:
    protocol = "UDP" if listener.socket_type is _UDP else "TCP"
    description = f"{listener.service}, {protocol} {format_address((listener.host, listener.number))}"
    error = bind_error(listener.host, listener.number, listener.socket_type)
    if error is None:
        return ok("ports", f"{description} is free")
    reason = error.strerror or str(error)
    hint = f"choose another {listener.setting}"
    if error.errno == errno.EADDRINUSE:
        holder = port_holder(listener.number, listener.socket_type) or "another process"
        reason = f"in use by {holder}"
        if holder == _SYSTEMD:
            hint = (
                "`systemctl list-sockets` shows the socket unit. If it is one of Aspen's, the service gets "
                f"the port from it; otherwise {hint}"
            )
        else:
            hint = port_53_remedy(listener.host, listener.number) or f"stop that process, or {hint}"
    elif error.errno in (errno.EACCES, errno.EPERM) and listener.number < _MIN_USER_PORT:
        hint = f"ports below {_MIN_USER_PORT} need CAP_NET_BIND_SERVICE (systemd: AmbientCapabilities=)"
    elif error.errno == errno.EADDRNOTAVAIL:
        hint = f"{listener.host} is not an address of this machine: see `ip address`"
    elif isinstance(error, socket.gaierror):
        hint = "use an address of this machine"
    return problem("ports", f"{description}: {reason}", hint)


def port_holder(port: int, socket_type: socket.SocketKind) -> str | None:
    """Describe the process that is listening on the port. Return None if this user can't see it."""
    inodes = {f"socket:[{sock.inode}]" for sock in _sockets_on(port, socket_type)}
    for descriptor in Path("/proc").glob("[0-9]*/fd/*"):
        try:
            if os.readlink(descriptor) in inodes:
                pid = descriptor.parent.parent.name
                return f"process {pid} ({_process_name(Path('/proc', pid))})"
        except OSError:
            continue
    return None


def listener_owners(host: str, port: int) -> set[int]:
    """Return the IDs of the users whose sockets could accept a TCP connection to this local address."""
    try:
        results = socket.getaddrinfo(host, port, type=_TCP)
    except OSError, UnicodeError:  # The host name is unknown or malformed.
        return set()
    addresses = {ip_address(address[0]) for *_, address in results}
    return {
        sock.uid
        for sock in _sockets_on(port, _TCP)
        if sock.address in addresses or sock.address.is_unspecified
    }


def _sockets_on(port: int, socket_type: socket.SocketKind) -> Iterator[_Socket]:
    table = "udp" if socket_type is _UDP else "tcp"
    # A unit with `ProcSubset=pid` has /proc/self/net, but not /proc/net.
    for file in (Path(f"/proc/self/net/{table}"), Path(f"/proc/self/net/{table}6")):
        try:
            _header, *lines = file.read_text("ascii").splitlines() or [""]
        except OSError:
            continue
        for line in lines:
            fields = line.split()
            listening = table == "udp" or fields[_STATE_COLUMN] == _TCP_LISTEN
            address_hex, _, port_hex = fields[_LOCAL_ADDRESS_COLUMN].partition(":")
            if listening and int(port_hex, 16) == port:
                address = _parse_proc_address(address_hex)
                yield _Socket(address, int(fields[_UID_COLUMN]), int(fields[_INODE_COLUMN]))


def _parse_proc_address(text: str) -> IPv4Address | IPv6Address:
    """Parse an address from /proc/net, which prints it as hexadecimal 32-bit words of native byte order."""
    words = struct.iter_unpack(">I", bytes.fromhex(text))
    address = ip_address(b"".join(struct.pack("=I", word) for (word,) in words))
    if isinstance(address, IPv6Address) and address.ipv4_mapped is not None:
        return address.ipv4_mapped
    return address


def _process_name(process: Path) -> str:
    """Return the name of a process, without its arguments, which could contain secrets."""
    words = (process / "cmdline").read_bytes().split(b"\0")
    if any(word.rpartition(b"/")[2].startswith(b"aspen") for word in words):
        return "aspen"  # `comm` may be the name of the Python interpreter.
    return (process / "comm").read_text().strip()


def start_command(node_id: int, data_dir: Path, addresses: Sequence[tuple[str, int]]) -> str:
    """Return a command line that starts a node with this data directory, using free ports.

    `addresses` are the QUIC addresses that the node advertises to other nodes.
    """
    words = ["aspen", "node", "run", "--node-id", str(node_id), "--data-dir", str(data_dir)]
    config = ClusterBootstrapConfig()
    quic_port: int | None
    if addresses:
        host, quic_port = addresses[0]
        is_local_address = bind_error(host, port=0, socket_type=_UDP) is None
        if is_local_address:
            config = ClusterBootstrapConfig(host=host)
            words += ["--host", config.host]
    else:
        quic_port = _find_free_port(config.quic_port, config.quic_host, _UDP)
    if quic_port not in (None, config.quic_port):
        words += ["--quic-port", str(quic_port)]
    dns_port = _find_free_port(config.dns_port, config.dns_host, _UDP, _TCP)
    if dns_port not in (None, config.dns_port):
        words += ["--dns-port", str(dns_port)]
    http_host, default_http_port = config.http_listen
    http_port = _find_free_port(default_http_port, http_host, _TCP)
    if http_port is not None and http_port != default_http_port:
        words += ["--http-addr", format_address((http_host, http_port))]
    return shlex.join(words)


def _find_free_port(first: int, host: str, *socket_types: socket.SocketKind) -> int | None:
    """Return the lowest free port at or above `first`, or None if the search gives up."""
    for port in range(first, first + _PORT_SEARCH_LIMIT):
        if not any(bind_error(host, port, socket_type) for socket_type in socket_types):
            return port
    return None
