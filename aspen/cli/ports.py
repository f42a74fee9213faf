"""The ports that a node binds: whether they are free, which process has them, and which others would do."""

from __future__ import annotations

import errno
import os
import shlex
import socket
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from aspen.cli.findings import DoctorFinding, ok, problem
from aspen.config import ClusterBootstrapConfig, format_address

_PRIVILEGED: Final = 1024
_LAST: Final = 65_535
_TRIES: Final = 100
_UDP, _TCP = socket.SOCK_DGRAM, socket.SOCK_STREAM


class WantedPort(NamedTuple):
    """A port that the node would bind."""

    what: str
    setting: str
    host: str
    number: int
    kind: socket.SocketKind


def wanted_ports(config: ClusterBootstrapConfig) -> Iterator[WantedPort]:
    yield WantedPort("QUIC", "quic_port", config.quic_host, config.quic_port, _UDP)
    yield WantedPort("HTTP", "http_addr", *config.http_listen, _TCP)
    if config.admin_listen is not None:
        yield WantedPort("admin HTTP", "admin_addr", *config.admin_listen, _TCP)
    if not config.dns_server.enable:
        return
    yield WantedPort("DNS", "dns_port", config.dns_host, config.dns_port, _UDP)
    yield WantedPort("DNS", "dns_port", config.dns_host, config.dns_port, _TCP)
    https = config.dns_server.https_config
    if https is not None:
        yield WantedPort("HTTPS", "https_config.port", config.https_host, https.port, _TCP)
        if https.enable_dot:
            yield WantedPort("DoT", "https_config.dot_port", config.encrypted_dns_host, https.dot_port, _TCP)
        if https.enable_doq:
            yield WantedPort("DoQ", "https_config.doq_port", config.encrypted_dns_host, https.doq_port, _UDP)


def bind_error(host: str, number: int, kind: socket.SocketKind) -> OSError | None:
    """Why a node couldn't bind this port; None if it could."""
    if number > _LAST:
        return OSError(errno.EINVAL, "there is no such port")
    try:
        family, _, _, _, address = socket.getaddrinfo(host, number, type=kind)[0]
        with socket.socket(family, kind) as probe:
            if kind is _TCP:
                probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # as a node does
            probe.bind(address)
    except OSError as error:
        return error
    return None


def port(wanted: WantedPort) -> DoctorFinding:
    protocol = "UDP" if wanted.kind is _UDP else "TCP"
    where = f"{wanted.what}, {protocol} {wanted.host}:{wanted.number}"
    error = bind_error(wanted.host, wanted.number, wanted.kind)
    if error is None:
        return ok("ports", f"{where} is free")
    why, do = error.strerror or str(error), f"choose another {wanted.setting}"
    if error.errno == errno.EADDRINUSE:
        why = f"taken by {port_holder(wanted.number, wanted.kind) or 'another process'}"
        do = f"stop that process, or {do}"
    elif error.errno in (errno.EACCES, errno.EPERM) and wanted.number < _PRIVILEGED:
        do = f"ports below {_PRIVILEGED} need CAP_NET_BIND_SERVICE (systemd: AmbientCapabilities=)"
    elif error.errno == errno.EADDRNOTAVAIL:
        do = f"{wanted.host} is not an address of this machine: see `ip address`"
    elif isinstance(error, socket.gaierror):
        do = "use an address of this machine"
    return problem("ports", f"{where}: {why}", do)


def port_holder(number: int, kind: socket.SocketKind) -> str | None:
    """The process that has the port, if this user may see it."""
    table = "udp" if kind is _UDP else "tcp"
    inodes = set()
    for file in (Path(f"/proc/net/{table}"), Path(f"/proc/net/{table}6")):
        try:
            lines = file.read_text("ascii").splitlines()[1:]
        except OSError:
            continue
        for line in lines:
            fields = line.split()
            listening = table == "udp" or fields[3] == "0A"
            if listening and int(fields[1].rpartition(":")[2], 16) == number:
                inodes.add(f"socket:[{fields[9]}]")
    for descriptor in Path("/proc").glob("[0-9]*/fd/*"):
        try:
            if os.readlink(descriptor) in inodes:
                process = descriptor.parts[2]
                return f"process {process} ({_program(Path('/proc', process))})"
        except OSError:
            continue
    return None


def _program(process: Path) -> str:
    """The name of a process. Its arguments could be secret."""
    words = (process / "cmdline").read_bytes().split(b"\0")
    if any(word.rpartition(b"/")[2].startswith(b"aspen") for word in words):
        return "aspen"  # run by an interpreter
    return (process / "comm").read_text().strip()


def start_line(node_id: int, data_dir: Path, addresses: Sequence[tuple[str, int]]) -> str:
    """The command that starts a node with this data directory on this machine, at ports that are free.
    `addresses` are those of its QUIC endpoint for other nodes."""
    words = ["aspen", "node", "run", "--node-id", str(node_id), "--data-dir", str(data_dir)]
    default = ClusterBootstrapConfig()
    if addresses and bind_error(addresses[0][0], 0, _UDP) is None:  # it is an address of this machine
        default = ClusterBootstrapConfig(host=addresses[0][0])
        words += ["--host", default.host]
    quic = addresses[0][1] if addresses else _free(default.quic_port, default.quic_host, _UDP)
    if quic not in (None, default.quic_port):
        words += ["--quic-port", str(quic)]
    dns = _free(default.dns_port, default.dns_host, _UDP, _TCP)
    if dns not in (None, default.dns_port):
        words += ["--dns-port", str(dns)]
    http = _free(default.http_listen[1], default.http_listen[0], _TCP)
    if http not in (None, default.http_listen[1]):
        words += ["--http-addr", format_address((default.http_listen[0], http))]
    return shlex.join(words)


def _free(first: int, host: str, *kinds: socket.SocketKind) -> int | None:
    """The first free port, from `first` on."""
    for number in range(first, first + _TRIES):
        if not any(bind_error(host, number, kind) for kind in kinds):
            return number
    return None
