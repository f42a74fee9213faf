"""Waits for listen addresses that this machine doesn't have yet.

At boot, a service may start before DHCP or a VPN has assigned its address, while an IPv6 address is still
tentative (RFC 4862 §5.4), or before its host name resolves. A mistyped address looks the same, so the wait
has no deadline, and each warning names the setting and the addresses that the machine does have.

Binding with IP_FREEBIND instead would hide a typo behind a node that looks healthy, and doesn't help with
host names.
"""

from __future__ import annotations

import asyncio
import errno
import re
import socket
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Final

import structlog

from aspen import limits
from aspen.cli.ports import bind_error
from aspen.config import ClusterBootstrapConfig, is_address
from aspen.systemd import GivenSockets

log = structlog.get_logger("aspen.cli")

ListenHosts = Mapping[str, str]
"""The address or host name to bind, by the name of the setting that configures it."""

_HOST_NAME: Final = re.compile(r"([\w-]{1,63}\.)*(?!\d+\.?$)[\w-]{1,63}\.?")
"""The last label isn't numeric (RFC 1123 §2.1), so `192.0.2.444` is not a host name."""


def listen_hosts(config: ClusterBootstrapConfig, sockets: GivenSockets) -> ListenHosts:
    """The hosts that a node binds, except for listeners whose sockets the service manager has passed.

    Raft over TCP and the DHT use the host of QUIC. The node's relay uses that of HTTP.
    """
    hosts = {"host" if config.quic_host == config.host else "quic_host": config.quic_host}
    if sockets.address("http") is None:
        hosts["http_addr"] = config.http_listen[0]
    if config.admin_listen is not None and sockets.address("admin") is None:
        hosts["admin_addr"] = config.admin_listen[0]

    dns = config.dns_server
    dns_setting = "host" if dns.host is None else "dns_server.host"
    if dns.enable and sockets.address("dns") is None:
        hosts[dns_setting] = config.dns_host

    https = dns.https_config
    if https is None:
        return hosts
    own_setting = None if https.host is None else "dns_server.https_config.host"
    if sockets.address("https") is None:
        hosts[own_setting or "http_addr"] = config.https_host
    binds_dot = https.enable_dot and sockets.address("dot") is None
    binds_doq = https.enable_doq and not sockets.count("doq")
    if dns.enable and (binds_dot or binds_doq):
        hosts[own_setting or dns_setting] = config.encrypted_dns_host
    return hosts


def missing_addresses(hosts: ListenHosts) -> str:
    """Describe the hosts that can't be bound yet; empty if there are none. Blocks while it resolves names.

    Errors that waiting can't fix, such as a malformed address, are left for the listener to report.
    """
    problems = []
    for setting, host in hosts.items():
        if not is_address(host) and not _HOST_NAME.fullmatch(host):
            continue
        error = bind_error(host, 0, socket.SOCK_DGRAM)
        if isinstance(error, socket.gaierror):
            problems.append(f"{host} ({setting}) doesn't resolve: {error.strerror}")
        elif error is not None and error.errno in (errno.EADDRNOTAVAIL, errno.ENODEV):
            tentative = ", or is still tentative" if ":" in host else ""
            problems.append(f"{host} ({setting}) is not an address of this machine{tentative}")
    return "; ".join(problems)


async def wait_for_addresses(
    hosts: ListenHosts, stop: asyncio.Event, show_status: Callable[[str], None] | None = None
) -> None:
    """Return when all hosts can be bound, or when `stop` is set."""
    began_s = time.monotonic()
    logged = ""
    log_again_s = began_s
    while missing := await asyncio.to_thread(missing_addresses, hosts):
        if missing != logged or time.monotonic() >= log_again_s:
            log.warning("waiting_for_address", reason=missing, local_addresses=_local_addresses())
            logged = missing
            log_again_s = time.monotonic() + limits.ADDRESS_LOG_MS / 1_000
        if show_status is not None:
            show_status(f"waiting for an address: {missing}")
        with suppress(TimeoutError):
            await asyncio.wait_for(stop.wait(), limits.ADDRESS_POLL_MS / 1_000)
        if stop.is_set():
            return
    if logged:
        log.info("address_available", waited_s=round(time.monotonic() - began_s, 1))
        if show_status is not None:
            show_status("starting")


def _local_addresses() -> list[str]:
    import ifaddr  # Most starts don't need it, and every import delays the first DNS answer.

    ips = [each.ip for adapter in ifaddr.get_adapters() for each in adapter.ips]
    return [ip if isinstance(ip, str) else ip[0] for ip in ips]
