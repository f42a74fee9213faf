"""Creates and configures the sockets of the DNS server.

Each UDP worker has its own socket for each address, and the workers share the port through SO_REUSEPORT. The
node process binds the sockets, so the port and any queued queries survive a worker crash.

Clients ignore a reply that doesn't come from the address they queried. A socket bound to a wildcard address
therefore asks for each datagram's destination address (IP_PKTINFO, or RFC 3542 §6.1 for IPv6), which becomes
the source address of the reply.
"""

from __future__ import annotations

import errno
import socket
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack, suppress
from ipaddress import ip_address
from itertools import combinations
from typing import Any, Final

from aspen.base.addresses import describe_overlap, unmapped_ip
from aspen.base.linux import IP_PKTINFO
from aspen.config.forwarding import is_on_this_machine
from aspen.config.values import is_loopback
from aspen.errors import BindError, ConfigError
from aspen.identity import Address, format_address

# The kernel buffer size requested for each UDP socket.
_DNS_UDP_BUFFER_BYTES: Final = 4 * 1_048_576

# If the previous node process was killed, its workers may still hold the port. A starting node waits this
# long for them to exit. That can take about a second if a worker was killed in the middle of its startup.
DNS_BIND_MS: Final = 2_000


Ancillary = list[tuple[int, int, bytes]]
"""Control messages as `socket.sendmsg` takes them: level, type and data."""

_ANY_IPV4: Final = "0.0.0.0"  # noqa: S104 -- only used for comparisons
_BIND_RETRY_S: Final = 0.05
_EPHEMERAL_TRIES: Final = 32
RESOLVED_STUB_REMEDY: Final = (
    "set DNSStubListener=no in /etc/systemd/resolved.conf, link /etc/resolv.conf to "
    "/run/systemd/resolve/resolv.conf and restart systemd-resolved"
)
"""How to free port 53 without ending the machine's name resolution."""
_STANDARD_PORT: Final = 53
_RESOLVED_STUB: Final = "127.0.0.53"
_NEXT_TO_RESOLVED_STUB: Final = "127.0.0.52"


def bind_udp(host: str, port: int, count: int) -> list[socket.socket]:
    """Bind `count` UDP sockets, but at least one, to the same address. Port 0 picks a free port.

    Raises `OSError` if the port is in use, even if the other process has set SO_REUSEPORT.
    """
    family, address = _resolve(host, port)
    if port:
        _wait_until_free(family, address)
    with ExitStack() as cleanup:
        sockets = [cleanup.enter_context(socket.socket(family, socket.SOCK_DGRAM)) for _ in range(count or 1)]
        for sock in sockets:
            if count > 1:
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
            _configure_udp(sock, address)
            _bind(sock, address)
            address = sock.getsockname()
        cleanup.pop_all()
    return sockets


def adopt_udp(inherited: Sequence[socket.socket], count: int) -> list[socket.socket]:
    """Configure sockets inherited from systemd in the same way as `bind_udp`. Raises `OSError`.

    If an address has fewer than `count` sockets, they are duplicated so that several workers share one.
    """
    for sock in inherited:
        _configure_udp(sock, sock.getsockname())
    duplicates = [
        group[index % len(group)].dup()
        for group in group_by_address(inherited)
        for index in range(len(group), count)
    ]
    return [*inherited, *duplicates]


def group_by_address(sockets: Iterable[socket.socket]) -> list[list[socket.socket]]:
    groups: dict[Any, list[socket.socket]] = {}
    for sock in sockets:
        groups.setdefault(sock.getsockname(), []).append(sock)
    return list(groups.values())


def bind_each(
    failure: str,
    addresses: Sequence[Address],
    bind: Callable[[str, int], Iterable[socket.socket]],
    remedy_if_in_use: Callable[[str, int], str | None] = lambda _host, _port: None,
    *,
    setting: str,
) -> list[socket.socket]:
    """Call `bind` for each address of a listener, and return all the sockets.

    If one address fails, close the others, and raise a `ConfigError` whose message starts with `failure`.
    If the port is in use, the message suggests changing `setting`.
    """
    if len(addresses) > 1:
        _reject_overlap(failure, addresses)
    sockets: list[socket.socket] = []
    with ExitStack() as cleanup:
        for address in addresses:
            try:
                sockets += [cleanup.enter_context(sock) for sock in bind(*address)]
            except OSError as error:
                remedy = remedy_if_in_use(*address) if error.errno == errno.EADDRINUSE else None
                raise BindError(
                    f"{failure} {format_address(address)}", error, remedy, setting=setting
                ) from None
        cleanup.pop_all()
    return sockets


def _reject_overlap(failure: str, addresses: Sequence[Address]) -> None:
    """Find the overlaps that validation can't see, because they only show once host names are resolved."""
    ips: dict[Address, str] = {}
    for address in addresses:
        with suppress(OSError):  # Binding the address will report this.
            _family, resolved = _resolve(*address)
            ips[address], _port = socket.getnameinfo(resolved, socket.NI_NUMERICHOST | socket.NI_NUMERICSERV)
    for first, second in combinations(ips, 2):
        shares_port = first[1] == second[1] != 0
        if shares_port and (overlap := describe_overlap(ips[first], ips[second])):
            raise ConfigError(
                f"{failure} both {format_address(first)} and {format_address(second)}: {overlap}"
            )


def bind_udp_and_tcp(host: str, port: int, count: int) -> tuple[list[socket.socket], socket.socket]:
    """Bind UDP sockets like `bind_udp`, and a TCP socket on the same port that isn't listening yet.

    Port 0 picks a port that is free for both protocols. Raises `OSError`.
    """
    for attempt in range(_EPHEMERAL_TRIES):
        udp = bind_udp(host, port, count)
        try:
            _, bound_port, *_ = udp[0].getsockname()
            return udp, bind_tcp(host, bound_port)
        except OSError:
            for sock in udp:
                sock.close()
            if port != 0 or attempt == _EPHEMERAL_TRIES - 1:
                raise
    raise OSError(errno.EADDRINUSE, "no port is free for both UDP and TCP")


def bind_tcp(host: str, port: int) -> socket.socket:
    """Bind a TCP socket without listening on it. On `::`, it also accepts IPv4. Raises `OSError`."""
    family, address = _resolve(host, port)
    sock = socket.socket(family, socket.SOCK_STREAM)
    try:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        _bind(sock, address)
    except OSError:
        sock.close()
        raise
    return sock


def port_53_remedy(host: str, port: int) -> str | None:
    """Explain how to get port 53 if another name server has it. Return None for any other port.

    Stopping that server is not the remedy, because the machine probably resolves names through it.
    """
    if port != _STANDARD_PORT:
        return None
    name_addresses = "list this machine's own addresses in dns_server.host"
    overlaps_stub = host in ("", _ANY_IPV4, "::", _RESOLVED_STUB)
    if overlaps_stub and is_resolved_stub_listening():
        return f"systemd-resolved has port 53, so either {name_addresses}, or {RESOLVED_STUB_REMEDY}"
    return (
        "this machine may depend on the name server that has port 53, so give each server its own address "
        f"(for Aspen, {name_addresses}), or choose another dns_port"
    )


def is_resolved_stub_listening() -> bool:
    """Return True if systemd-resolved has port 53. This needs the privilege to bind that port."""
    # A server on the wildcard address occupies the stub's address too, but also the address next to it.
    return _has_name_server(_RESOLVED_STUB) and not _has_name_server(_NEXT_TO_RESOLVED_STUB)


def _has_name_server(address: str) -> bool:
    """Return True if UDP port 53 is in use at an IPv4 address."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        try:
            probe.bind((address, _STANDARD_PORT))
        except OSError as error:
            return error.errno == errno.EADDRINUSE
    return False


def is_wildcard(sock: socket.socket) -> bool:
    """Return True if a socket is bound to all local addresses."""
    return sock.getsockname()[0] in (_ANY_IPV4, "::")


def request_source(local_hosts: Sequence[str], server: Address) -> Address | None:
    """Choose one of the DNS server's own IP addresses as the source of a NOTIFY or a transfer request.

    The routing table decides between several addresses of the server's family. If there is none, return None,
    which leaves the choice to the kernel.

    Loopback addresses can't reach another machine, so they are skipped for such a server. The exception is a
    node that listens only on loopback, whose requests never leave the machine.
    """
    is_ipv6 = ":" in server[0]
    candidates = [host for host in local_hosts if (":" in host) == is_ipv6]
    target = unmapped_ip(server[0])
    is_mixed = any(map(is_loopback, candidates)) and not all(map(is_loopback, local_hosts))
    if is_mixed and not (target.is_loopback or is_on_this_machine(target)):
        candidates = [host for host in candidates if not is_loopback(host)]
    if len(candidates) > 1:
        family = socket.AF_INET6 if is_ipv6 else socket.AF_INET
        with suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect(server)  # This sends nothing.
            if (routed := probe.getsockname()[0]) in candidates:
                return routed, 0
        candidates.sort(key=lambda host: ip_address(host).is_loopback or ip_address(host).is_link_local)
    return (candidates[0], 0) if candidates else None


def reply_source(received: Ancillary) -> Ancillary:
    """Return the ancillary data that sends a reply from the address at which a datagram was received."""
    for level, kind, info in received:
        if level == socket.IPPROTO_IP and kind == IP_PKTINFO:
            # in_pktinfo is interface (4 bytes), local address (4) and destination address (4). Set only the
            # local address, and let the routing table choose the interface.
            return [(level, kind, bytes(4) + info[4:8] + bytes(4))]
        if level == socket.IPPROTO_IPV6 and kind == socket.IPV6_PKTINFO:
            # in6_pktinfo is address (16 bytes) and interface (4). A link-local address needs its interface.
            link_local = info[0] == 0xFE and info[1] & 0xC0 == 0x80  # fe80::/10
            return [(level, kind, info if link_local else info[:16] + bytes(4))]
    return []


def _bind(sock: socket.socket, address: Any) -> None:
    if address[0] == "::":  # Accept IPv4 too. It appears as mapped addresses, including in the packet info.
        sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
    sock.bind(address)


def _configure_udp(udp: socket.socket, address: Any) -> None:
    udp.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _DNS_UDP_BUFFER_BYTES)
    udp.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _DNS_UDP_BUFFER_BYTES)
    if address[0] == "::":
        udp.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVPKTINFO, 1)
    elif address[0] == _ANY_IPV4:
        udp.setsockopt(socket.IPPROTO_IP, IP_PKTINFO, 1)


def _resolve(host: str, port: int) -> tuple[socket.AddressFamily, Any]:
    flags = socket.AI_PASSIVE | socket.AI_NUMERICSERV
    family = socket.AF_UNSPEC if host else socket.AF_INET
    results = socket.getaddrinfo(host or None, port, family=family, type=socket.SOCK_DGRAM, flags=flags)
    family, _, _, _, address = results[0]
    return family, address


def _wait_until_free(family: socket.AddressFamily, address: Any) -> None:
    """Wait up to `DNS_BIND_MS` for the port to be free, and raise `OSError` if it isn't.

    The workers of a killed node may hold the port briefly. The probe socket doesn't set SO_REUSEPORT. If it
    did, it could share the port with another program that uses this option, and wouldn't detect that program.
    """
    deadline = time.monotonic() + DNS_BIND_MS / 1_000
    while True:
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            try:
                probe.bind(address)
                return
            except OSError as error:
                if error.errno != errno.EADDRINUSE or time.monotonic() > deadline:
                    raise
        time.sleep(_BIND_RETRY_S)
