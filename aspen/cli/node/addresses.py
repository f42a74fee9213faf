"""Waits for listen addresses that this machine doesn't have yet.

At boot, a service may start before DHCP or a VPN has assigned its address, while an IPv6 address is still
tentative (RFC 4862 §5.4), or before its host name resolves. The wait has no deadline. A mistyped address
looks the same as a late one. To help spot a typo, each warning names the setting and the machine's addresses.

Binding with IP_FREEBIND instead would hide a typo behind a node that looks healthy, and doesn't help with
host names.
"""

from __future__ import annotations

import asyncio
import errno
import socket
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

import structlog

from aspen.base.systemd import ActivatedSockets
from aspen.cli.ports import bind_error
from aspen.config import ClusterBootstrapConfig, is_address, is_loopback
from aspen.config.listen_addresses import HOST_NAME, split_entries

log = structlog.get_logger("aspen.cli")

# While a listen address is missing, the node polls for it and logs a warning at these intervals.
_ADDRESS_POLL_MS: Final = 500
_ADDRESS_LOG_MS: Final = 60_000

FLOATING_ADDRESS_HINT: Final = (
    "if the address floats between machines, listen on a wildcard address (0.0.0.0 or ::) instead, "
    "or set the sysctl net.ipv4.ip_nonlocal_bind=1 (net.ipv6.ip_nonlocal_bind=1 for IPv6)"
)


class ListenHost(NamedTuple):
    setting: str
    """The setting or flag that configures this host."""
    host: str
    binds_all: bool = False
    """True if the listener binds every address that the host name resolves to, not just the first."""


def listen_hosts(config: ClusterBootstrapConfig, sockets: ActivatedSockets) -> list[ListenHost]:
    """Return the hosts that the node will bind, skipping listeners that use socket activation.

    Raft over TCP, the DHT and the built-in NAT relay need no entry, because they use the QUIC or HTTP host.
    """
    quic_setting = "host" if config.quic_host in split_entries(config.host) else "quic_host"
    hosts = [ListenHost(quic_setting, config.quic_host)]
    if not sockets.addresses("http"):
        hosts += [ListenHost("http_addr", host, binds_all=True) for host, _port in config.http_addresses]
    if not sockets.addresses("admin"):
        hosts += [ListenHost("admin_addr", host, binds_all=True) for host, _port in config.admin_addresses]

    dns = config.dns_server
    dns_setting = "host" if dns.host is None else "dns_server.host"
    if dns.enable and not sockets.addresses("dns"):
        hosts += [ListenHost(dns_setting, host) for host in config.dns_hosts]

    https = dns.https_config
    if https is None:
        return hosts
    https_setting = None if https.host is None else "dns_server.https_config.host"
    if not sockets.addresses("https"):
        hosts += [ListenHost(https_setting or "http_addr", host) for host in config.https_hosts]
    binds_dot = https.enable_dot and not sockets.addresses("dot")
    binds_doq = https.enable_doq and not sockets.udp_count("doq")
    if dns.enable and (binds_dot or binds_doq):
        hosts += [ListenHost(https_setting or dns_setting, host) for host in config.encrypted_dns_hosts]
    return hosts


def missing_addresses(hosts: Sequence[ListenHost]) -> str:
    """Describe the hosts that can't be bound yet, or return "". Blocks while it resolves host names."""
    # `dict.fromkeys` removes duplicates and keeps the order.
    problems = [problem for host in dict.fromkeys(hosts) for problem in _problems(host)]
    return "; ".join(dict.fromkeys(problems))


def _problems(listen: ListenHost) -> Iterator[str]:
    """Yield the problems that waiting may fix. Any other problem is reported when the listener starts."""
    setting, host, binds_all = listen
    if is_address(host):
        addresses = [host]
    elif HOST_NAME.fullmatch(host):
        try:
            results = socket.getaddrinfo(host, 0, type=socket.SOCK_DGRAM)
        except socket.gaierror as error:
            yield f"{host} ({setting}) doesn't resolve: {error.strerror}"
            return
        first, *others = (str(address[0]) for *_, address in results)
        addresses = [first]
        if binds_all:
            # Don't wait for additional loopback addresses. `localhost` may resolve to ::1 even on a machine
            # without IPv6, where that address never appears.
            addresses += [other for other in others if not is_loopback(other)]
    else:
        return
    for address in addresses:
        failure = bind_error(address, port=0, socket_type=socket.SOCK_DGRAM)
        if failure is None:
            continue
        is_interface_missing = isinstance(failure, socket.gaierror) or failure.errno == errno.ENODEV
        if is_interface_missing or failure.errno == errno.EADDRNOTAVAIL:
            tentative = ", or is still tentative" if ":" in address else ""
            yield f"{address} ({setting}) is not an address of this machine{tentative}"


async def wait_for_addresses(
    hosts: Sequence[ListenHost], stop: asyncio.Event, show_status: Callable[[str], None] | None = None
) -> None:
    """Return when all hosts can be bound, or when `stop` is set."""
    started_s = time.monotonic()
    last_logged = ""
    next_log_s = started_s
    while missing := await asyncio.to_thread(missing_addresses, hosts):
        if missing != last_logged or time.monotonic() >= next_log_s:
            log.warning(
                "waiting_for_address",
                reason=missing,
                local_addresses=_local_addresses(),
                hint=FLOATING_ADDRESS_HINT,
            )
            last_logged = missing
            next_log_s = time.monotonic() + _ADDRESS_LOG_MS / 1_000
        if show_status is not None:
            show_status(f"waiting for an address: {missing}")
        with suppress(TimeoutError):
            await asyncio.wait_for(stop.wait(), _ADDRESS_POLL_MS / 1_000)
        if stop.is_set():
            return
    if last_logged:
        log.info("address_available", waited_s=round(time.monotonic() - started_s, 1))
        if show_status is not None:
            show_status("starting")


def _local_addresses() -> list[str]:
    import ifaddr  # Most starts don't need it, and every import delays the first DNS answer.

    ips = [entry.ip for adapter in ifaddr.get_adapters() for entry in adapter.ips]
    return [ip if isinstance(ip, str) else ip[0] for ip in ips]  # ifaddr gives IPv6 addresses as tuples.
