"""`aspen doctor` for the services in a configuration: DNS discovery, pkarr relays, relays, the DHT.

Each service gets one harmless request. The Date of a web service's answer also shows whether this machine's
clock is right: packets and announcements that were signed with a wrong time are refused.
"""

from __future__ import annotations

import asyncio
import email.utils
import time
from collections.abc import Awaitable
from typing import Final

import aiohttp

from aspen.cli.findings import DoctorFinding, ok, problem, skipped, warning
from aspen.config import ClusterBootstrapConfig, parse_address
from aspen.dns.client import DnsClient, DohDns, PlainDns
from aspen.dns.wire.message import TXT
from aspen.dns.wire.name import name_from_text
from aspen.errors import ConfigError, NetworkError, RelayError
from aspen.limits import DOCTOR_ASK_MS, GOSSIP_FUTURE_MS

_PKARR_RELAY: Final = "https://dns.iroh.link/pkarr"
# A key without a packet: the answer 404 proves that the service works.
_NOBODY: Final = "y" * 52
_NO_PUT: Final = frozenset({401, 403, 404, 405, 501})
_TIMEOUT: Final = aiohttp.ClientTimeout(total=DOCTOR_ASK_MS / 1000)
_RELAY_CODES: Final = (
    "docs/how-to/discovery.md, “NAT relays”; a relay with a list of allowed nodes may still accept this one"
)
_FIREWALL: Final = "check the URL, and this machine's DNS and firewall; or turn the feature off"


async def outside_findings(config: ClusterBootstrapConfig) -> list[DoctorFinding]:
    """The requests run in parallel, so a service that doesn't answer delays no other."""
    iroh = config.iroh
    asked: list[Awaitable[DoctorFinding]] = []
    found: list[DoctorFinding] = []
    if iroh.enable_dns_discovery:
        asked.append(dns_discovery(config))
    else:
        found.append(skipped("DNS discovery", "iroh.enable_dns_discovery is off"))
    if iroh.enable_pkarr and iroh.enable_pkarr_relay:
        urls = [*filter(None, iroh.pkarr_relays)] or [_PKARR_RELAY]
        asked += [pkarr_relay(f"{url.rstrip('/')}/{_NOBODY}") for url in urls]
    else:
        found.append(skipped("pkarr relay", "iroh.enable_pkarr or enable_pkarr_relay is off"))
    relays = [*filter(None, iroh.relays)]
    asked += [relay(url, config) for url in relays]
    if not relays:
        found.append(skipped("relay", "no iroh.relay_url is given"))
    asked += [host_name("iroh.bootstrap_nodes", text) for text in iroh.bootstrap_nodes]
    dht_nodes = config.dns_server.dht_bootstrap_nodes
    asked += [host_name("dns_server.dht_bootstrap_nodes", text) for text in dht_nodes]
    return [*await asyncio.gather(*asked), *found]


async def dns_discovery(config: ClusterBootstrapConfig) -> DoctorFinding:
    topic = "DNS discovery"
    server = config.iroh.dns_discovery
    assert server is not None
    client: DnsClient = DohDns(server.doh_url) if server.doh_url else PlainDns([(server.host, server.port)])
    where = server.doh_url or f"{server.host}:{server.port}"
    name = f"_iroh.{_NOBODY}.{config.dns_server.all_origins[-1]}"
    if (why := await dns_error(client, name, TXT)) is not None:
        return problem(topic, f"{where} does not answer: {why}", f"{_FIREWALL} (iroh.enable_dns_discovery)")
    return ok(topic, f"{where} answers")


async def dns_error(client: DnsClient, name: str, rrtype: int) -> str | None:
    """Why the server doesn't answer this question; None if it does. Closes the client."""
    try:
        async with asyncio.timeout(DOCTOR_ASK_MS / 1000):
            await client.ask(name_from_text(name), rrtype)
    except (NetworkError, TimeoutError, OSError) as error:
        return _why(error)
    finally:
        await client.close()
    return None


def _why(error: Exception) -> str:
    return str(error) or "it gave no answer"  # a `TimeoutError` has no text


async def relay(url: str, config: ClusterBootstrapConfig) -> DoctorFinding:
    """Whether the relay answers, and accepts clients that know the cluster secret."""
    from aspen.identity import ClusterSecrets
    from aspen.nat_relay.client import check_access
    from aspen.nat_relay.core import COOKIE_CONTEXT, parse_relay_url

    parsed = parse_relay_url("iroh.relay_url", url)
    address = "http" + parsed.websocket.removeprefix("ws")
    there = await web("relay", address, 'iroh.relay_mode, by "disabled"')
    if there.level != "ok":
        return there
    cookies = (
        ClusterSecrets.of(config.all_cluster_secrets).authenticators(COOKIE_CONTEXT)
        if config.cluster_secret
        else ()
    )
    try:
        await check_access(parsed, cookies)
    except RelayError as error:
        return problem("relay", f"{url} refuses this node's cluster secret: {error}", _RELAY_CODES)
    except (aiohttp.ClientError, OSError) as error:
        return problem("relay", f"{url} is not a relay: {_why(error)}", _RELAY_CODES)
    return ok("relay", f"{url} answers, and accepts the cluster secret")


async def pkarr_relay(url: str) -> DoctorFinding:
    """Whether the relay answers and accepts packets. The test data isn't a packet, so a relay refuses it."""
    topic, setting = "pkarr relay", "iroh.enable_pkarr_relay"
    found = await web(topic, url, setting)
    if found.level != "ok":
        return found
    try:
        async with aiohttp.request(
            "PUT", url, data=b"no packet", allow_redirects=False, timeout=_TIMEOUT
        ) as response:
            status = response.status
    except (aiohttp.ClientError, OSError, TimeoutError) as error:
        return problem(topic, f"{url} accepts no PUT: {_why(error)}", f"{_FIREWALL} ({setting})")
    if status in _NO_PUT or status < 400:
        do = "make sure that the URL is that of a pkarr relay"
        return problem(topic, f"{url} answers a PUT with status {status}", do)
    return ok(topic, f"{url} answers, and accepts packets")


async def web(topic: str, url: str, setting: str) -> DoctorFinding:
    """Whether a web service answers, with any status except a server error."""
    try:
        async with aiohttp.request("GET", url, allow_redirects=False, timeout=_TIMEOUT) as response:
            status, date = response.status, response.headers.get("Date", "")
    except (aiohttp.ClientError, OSError, TimeoutError, ValueError) as error:
        return problem(topic, f"{url} does not answer: {_why(error)}", f"{_FIREWALL} ({setting})")
    if status >= 500:
        return problem(topic, f"{url} answers with status {status}", "tell its operator, or use another one")
    try:
        off_ms = int((time.time() - email.utils.parsedate_to_datetime(date).timestamp()) * 1000)
    except (ValueError, TypeError, IndexError):
        off_ms = 0  # there is no Date
    if abs(off_ms) > GOSSIP_FUTURE_MS:
        way = "ahead of" if off_ms > 0 else "behind"
        says = f"this machine's clock is {abs(off_ms) // 1000} s {way} that of {url}"
        return problem("clock", says, "let NTP set it (timedatectl set-ntp true)")
    return ok(topic, f"{url} answers")


async def host_name(setting: str, text: str) -> DoctorFinding:
    try:
        host = parse_address(setting, text)[0]
    except ConfigError:
        host = text.strip("[]")
    try:
        async with asyncio.timeout(DOCTOR_ASK_MS / 1000):
            found = await asyncio.get_running_loop().getaddrinfo(host, None)
    except (OSError, TimeoutError) as error:
        why = getattr(error, "strerror", "") or "it gave no answer"
        return warning("names", f"{setting}: {host} can't be looked up: {why}", "correct the name")
    return ok("names", f"{setting}: {host} is {found[0][4][0]}")
