"""The `aspen doctor` checks of external services: resolvers, DNS discovery, relays and the DHT.

Each service is probed with harmless requests. The Date header of each HTTP response is also compared with the
local clock. A wrong clock matters because it gets this node's pkarr packets and gossip announcements
rejected.
"""

from __future__ import annotations

import asyncio
import email.utils
import time
from collections.abc import Awaitable
from dataclasses import replace
from typing import Final

import aiohttp

from aspen.base.limits import DHT_LOOKUP_MS, GOSSIP_MAX_SKEW_MS
from aspen.base.tasks import wait_at_most
from aspen.base.token_secrets import hide_url_tokens
from aspen.cli.findings import DoctorFinding, ok, problem, skipped, warning
from aspen.config import ClusterBootstrapConfig, parse_address
from aspen.config.forwarding import parse_resolver
from aspen.dns.client import DnsClient, DohDns, PlainDns
from aspen.dns.resolver_query import Question
from aspen.dns.resolvers import Resolvers
from aspen.dns.wire.message import NS, TXT
from aspen.dns.wire.name import ROOT, name_from_text
from aspen.errors import ConfigError, NetworkError, RelayError
from aspen.peers.discovery.sources import dht_host, uses_dht
from aspen.pkarr.dht import DhtClient, parse_bootstrap
from aspen.pkarr.dht_connection import UNREACHABLE_HINT, DhtState

# `aspen doctor` waits this long for each external service to respond.
_DOCTOR_TIMEOUT_MS: Final = 5_000

_DEFAULT_PKARR_RELAY: Final = "https://dns.iroh.link/pkarr"
# The all-zero public key, in z-base-32. Nobody publishes under it, so a working service answers "not found".
_UNUSED_KEY: Final = "y" * 52
_PUT_UNSUPPORTED_STATUSES: Final = frozenset({401, 403, 404, 405, 501})
_TIMEOUT: Final = aiohttp.ClientTimeout(total=_DOCTOR_TIMEOUT_MS / 1000)
_NAT_RELAY_HINT: Final = "see docs/how-to/discovery.md; a relay with an allowlist may still accept this node"
_UNREACHABLE_HINT: Final = "check the URL and this machine's DNS and firewall, or turn the feature off"


async def external_findings(config: ClusterBootstrapConfig) -> list[DoctorFinding]:
    """Probe all configured services concurrently, so that a slow service does not delay the others."""
    iroh = config.iroh
    probes: list[Awaitable[DoctorFinding]] = []
    skipped_checks: list[DoctorFinding] = []
    if config.dns_server.forward_for:
        probes += [check_resolver(text) for text in config.dns_server.resolvers]
    if iroh.enable_dns_discovery:
        probes.append(check_dns_discovery(config))
    else:
        skipped_checks.append(skipped("DNS discovery", "iroh.enable_dns_discovery is off"))
    if iroh.enable_pkarr and iroh.enable_pkarr_relay:
        urls = [url for url in iroh.pkarr_relays if url] or [_DEFAULT_PKARR_RELAY]
        probes += [check_pkarr_relay(f"{url.rstrip('/')}/{_UNUSED_KEY}") for url in urls]
    else:
        skipped_checks.append(skipped("pkarr relay", "iroh.enable_pkarr or enable_pkarr_relay is off"))
    nat_relays = [url for url in iroh.relays if url]
    probes += [check_nat_relay(url, config) for url in nat_relays]
    if not nat_relays:
        skipped_checks.append(skipped("relay", "iroh.relay_url is not set"))
    probes += [check_host_name("iroh.bootstrap_nodes", text) for text in iroh.bootstrap_nodes]
    dht_nodes = config.dns_server.dht_bootstrap_nodes
    probes += [check_host_name("dns_server.dht_bootstrap_nodes", text) for text in dht_nodes]
    if uses_dht(config):
        probes.append(check_dht(config))
    return [*await asyncio.gather(*probes), *skipped_checks]


async def check_resolver(text: str) -> DoctorFinding:
    """Check that a resolver offers recursion to this machine, by asking it for the root's name servers."""
    topic = "resolver"
    try:
        resolvers = Resolvers([parse_resolver(text)], monitors_faults=False)
    except ConfigError as error:
        return skipped(topic, str(error))  # The check of the configuration reports the problem.
    try:
        await resolvers.query(Question(ROOT, NS))
    except NetworkError as error:
        hint = "make sure that it is running, allows recursion for this machine, and doesn't forward to Aspen"
        return problem(topic, f"{text} can't resolve names: {error}", hint)
    finally:
        await resolvers.close()
    return ok(topic, f"{text} resolves names")


async def check_dht(config: ClusterBootstrapConfig) -> DoctorFinding:
    """Check that this machine can join the DHT, from the node's address but another port."""
    topic = "DHT"
    try:
        client = DhtClient(parse_bootstrap(config.dns_server.dht_bootstrap_nodes), host=dht_host(config))
        await client.start()
    except ConfigError as error:
        return skipped(topic, str(error))  # The checks of the configuration and the ports report the problem.
    try:
        await wait_at_most(client.connection.join(), DHT_LOOKUP_MS)
    finally:
        await client.close()
    if client.connection.state is DhtState.CONNECTED:
        return ok(topic, "this machine can join the DHT")
    return problem(topic, f"this machine can't join the DHT: {client.connection.failure}", UNREACHABLE_HINT)


async def check_dns_discovery(config: ClusterBootstrapConfig) -> DoctorFinding:
    topic = "DNS discovery"
    server = config.iroh.dns_discovery
    assert server is not None
    client: DnsClient = DohDns(server.doh_url) if server.doh_url else PlainDns([(server.host, server.port)])
    endpoint = server.doh_url or f"{server.host}:{server.port}"
    name = f"_iroh.{_UNUSED_KEY}.{config.dns_server.all_origins[-1]}"
    if (reason := await dns_error(client, name, TXT)) is not None:
        return problem(
            topic, f"{endpoint} does not answer: {reason}", f"{_UNREACHABLE_HINT} (iroh.enable_dns_discovery)"
        )
    return ok(topic, f"{endpoint} answers")


async def dns_error(client: DnsClient, name: str, rrtype: int) -> str | None:
    """Send a query and close the client. Return the reason for a failure, or None on success."""
    try:
        async with asyncio.timeout(_DOCTOR_TIMEOUT_MS / 1000):
            await client.query(name_from_text(name), rrtype)
    except (NetworkError, TimeoutError, OSError) as error:
        return _describe_error(error)
    finally:
        await client.close()
    return None


def _describe_error(error: Exception) -> str:
    return str(error) or "timed out"  # A `TimeoutError` has no message.


async def check_nat_relay(url: str, config: ClusterBootstrapConfig) -> DoctorFinding:
    """Check that the NAT relay responds and accepts the cluster secret."""
    from aspen.identity import ClusterSecrets
    from aspen.peers.nat_relay.client import check_access
    from aspen.peers.nat_relay.core import MAC_CONTEXT, parse_relay_url

    parsed = parse_relay_url("iroh.relay_url", url)
    http_url = "http" + parsed.websocket.removeprefix("ws")  # ws:// becomes http://, and wss:// https://
    finding = await check_http("relay", http_url, 'iroh.relay_mode = "disabled"')
    if finding.level != "ok":
        return finding
    authenticators = (
        ClusterSecrets.of(config.all_cluster_secrets).authenticators(MAC_CONTEXT)
        if config.cluster_secret
        else ()
    )
    try:
        await check_access(parsed, authenticators)
    except RelayError as error:
        return problem("relay", f"{url} rejects this node's cluster secret: {error}", _NAT_RELAY_HINT)
    except (aiohttp.ClientError, OSError) as error:
        return problem("relay", f"{url} is not a relay: {_describe_error(error)}", _NAT_RELAY_HINT)
    return ok("relay", f"{url} answers, and accepts the cluster secret")


async def check_pkarr_relay(url: str) -> DoctorFinding:
    """Check that the pkarr relay responds and supports PUT. The test PUT is invalid and stores nothing."""
    finding = await _probe_pkarr_relay(url)
    return replace(finding, message=hide_url_tokens(finding.message))


async def _probe_pkarr_relay(url: str) -> DoctorFinding:
    topic = "pkarr relay"
    setting = "iroh.enable_pkarr_relay"
    finding = await check_http(topic, url, setting)
    if finding.level != "ok":
        return finding
    try:
        async with aiohttp.request(
            "PUT", url, data=b"no packet", allow_redirects=False, timeout=_TIMEOUT
        ) as response:
            status = response.status
    except (aiohttp.ClientError, OSError, TimeoutError) as error:
        return problem(
            topic, f"{url} does not accept PUT: {_describe_error(error)}", f"{_UNREACHABLE_HINT} ({setting})"
        )
    # A working relay rejects the invalid body as a bad request.
    accepted_invalid_body = status < 400
    if status in _PUT_UNSUPPORTED_STATUSES or accepted_invalid_body:
        hint = "make sure that the URL points to a pkarr relay"
        return problem(topic, f"{url} answers a PUT with status {status}", hint)
    return ok(topic, f"{url} answers, and accepts packets")


async def check_http(topic: str, url: str, setting: str) -> DoctorFinding:
    """Check that the URL responds without a server error, and that the server's clock agrees with ours.

    `setting` is the setting that turns the feature off. It is mentioned in the hint.
    """
    try:
        async with aiohttp.request("GET", url, allow_redirects=False, timeout=_TIMEOUT) as response:
            status = response.status
            date = response.headers.get("Date", "")
    except (aiohttp.ClientError, OSError, TimeoutError, ValueError) as error:
        return problem(
            topic, f"{url} does not answer: {_describe_error(error)}", f"{_UNREACHABLE_HINT} ({setting})"
        )
    if status >= 500:
        return problem(topic, f"{url} answers with status {status}", "contact its operator, or use another")
    try:
        skew_ms = int((time.time() - email.utils.parsedate_to_datetime(date).timestamp()) * 1000)
    except ValueError, TypeError, IndexError:
        skew_ms = 0  # The Date header is missing or malformed.
    # Use gossip's tolerance: with a larger skew, other nodes would reject this node's announcements.
    if abs(skew_ms) > GOSSIP_MAX_SKEW_MS:
        direction = "ahead of" if skew_ms > 0 else "behind"
        message = f"this machine's clock is {abs(skew_ms) // 1000} s {direction} the clock of {url}"
        return problem("clock", message, "enable NTP (timedatectl set-ntp true)")
    return ok(topic, f"{url} answers")


async def check_host_name(setting: str, text: str) -> DoctorFinding:
    """Check that the host in a `host[:port]` value of `setting` resolves."""
    try:
        host = parse_address(setting, text)[0]
    except ConfigError:
        host = text.strip("[]")
    try:
        async with asyncio.timeout(_DOCTOR_TIMEOUT_MS / 1000):
            addresses = await asyncio.get_running_loop().getaddrinfo(host, None)
    except (OSError, TimeoutError) as error:
        reason = getattr(error, "strerror", "") or "timed out"
        return warning("names", f"{setting}: cannot resolve {host}: {reason}", "correct the name")
    *_, sockaddr = addresses[0]
    return ok("names", f"{setting}: {host} is {sockaddr[0]}")
