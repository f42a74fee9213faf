"""What `aspen setup` checks and finds out for a cluster that serves its pkarr relay under `acme_domains`."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Collection, Iterable
from importlib.util import find_spec
from ipaddress import ip_address
from socket import SOCK_STREAM
from typing import Final, NamedTuple

import dns.message
import dns.name
import dns.rdatatype

from aspen.base import limits
from aspen.base.networks import PRIVATE_NETWORKS
from aspen.cli.common import warn
from aspen.cli.ports import ListenPort, check_port
from aspen.client import NodeClient, NodeZones
from aspen.config.sections import STANDARD_HTTPS_PORT
from aspen.errors import ConfigError

ACME_DOMAINS: Final = "dns_server.acme_domains"
_TOKEN_NAME: Final = "relay"  # noqa: S105  only the name
_OUTSIDE_CLIENT: Final = "203.0.113.254"
"""The node answers as if this address had asked, so it leaves out what a public resolver wouldn't get."""


class Record(NamedTuple):
    name: str
    type: str
    value: str


class Relay(NamedTuple):
    url: str
    """The URL without a token."""
    is_private: bool
    token: str | None
    """A private relay's first token. Only the run that creates the cluster has it."""
    origin: str
    delegation: list[Record]
    """The records that belong in the parent zone. There are none if other servers host the relay's name."""


def check_requirements(hosts: Iterable[str]) -> None:
    """Raise `ConfigError` unless this machine can order a certificate, and serve it on these addresses."""
    if find_spec("acme") is None:
        raise ConfigError(
            "a certificate from Let's Encrypt needs the Python package acme: install aspen-dns[acme]"
        )
    for host in hosts:
        finding = check_port(ListenPort("HTTPS", "--address", host, STANDARD_HTTPS_PORT, SOCK_STREAM))
        if finding.level == "problem":
            raise ConfigError(
                f"the relay can't use its port, so nothing was changed:\n  {finding.message}: {finding.hint}"
            )


async def inspect(
    client: NodeClient, origins: list[str], own_hosts: Collection[str], *, is_new: bool
) -> Relay | None:
    """Return None unless the cluster has `acme_domains`. A new private relay gets its first token."""
    shared = {setting.name: setting.value for setting in (await client.config()).settings}
    names = [name.lower().removesuffix(".") for name in shared.get(ACME_DOMAINS) or ()]
    if not names:
        return None
    name = next((name for name in names if name in origins), names[0])
    zones = NodeZones(client)
    delegation = []
    if (apex := await _find_apex(zones, name)) is not None:
        await _wait_until_listed(zones, name, own_hosts)
        delegation = await _read_delegation(zones, apex)
    is_private = shared["pkarr.open_publishing"] is False
    token = None
    if is_private and is_new:
        token = (await client.token_put(_TOKEN_NAME, {"write": ["relay"], "expires_in_s": 0}))["token"]
    origin = name if name in origins else origins[0]
    return Relay(f"https://{name}/pkarr", is_private, token, origin, delegation)


async def _wait_until_listed(zones: NodeZones, name: str, own_hosts: Collection[str]) -> None:
    """Once the relay's name has this node's address, the node listens on port 443, and is in the glue."""
    deadline_s = time.monotonic() + limits.CLIENT_REQUEST_MS / 1_000
    while not (listed := [each.value for each in await _addresses(zones, name) if each.value in own_hosts]):
        if time.monotonic() > deadline_s:
            warn(
                f"{name} doesn't have this machine's address: run `aspen problems`. Behind NAT, run "
                "`aspen setup --public-address ADDRESS`"
            )
            return
        await asyncio.sleep(limits.JOIN_RETRY_MS / 1_000)
    if all(ip_address(host).packed in PRIVATE_NETWORKS for host in listed):
        warn(
            f"a public CA can't reach the private address {listed[0]}. Behind NAT, run "
            "`aspen setup --public-address ADDRESS` before you enter the delegation"
        )


async def _find_apex(zones: NodeZones, name: str) -> dns.name.Name | None:
    """Return the name of the cluster's zone or origin that contains `name`."""
    response = await _query(zones, name, "SOA")
    rrsets = (*response.answer, *response.authority)
    return next((rrset.name for rrset in rrsets if rrset.rdtype == dns.rdatatype.SOA), None)


async def _read_delegation(zones: NodeZones, apex: dns.name.Name) -> list[Record]:
    servers = await _records(zones, apex.to_text(), "NS")
    needing_glue = [each.value for each in servers if dns.name.from_text(each.value).is_subdomain(apex)]
    return [*servers, *[glue for server in needing_glue for glue in await _addresses(zones, server)]]


async def _addresses(zones: NodeZones, name: str) -> list[Record]:
    return [*await _records(zones, name, "A"), *await _records(zones, name, "AAAA")]


async def _records(zones: NodeZones, name: str, rrtype: str) -> list[Record]:
    rrsets = (await _query(zones, name, rrtype)).answer
    wanted = (rrset for rrset in rrsets if rrset.rdtype.name == rrtype)
    return sorted(
        Record(rrset.name.to_text(), rrtype, rdata.to_text()) for rrset in wanted for rdata in rrset
    )


async def _query(zones: NodeZones, name: str, rrtype: str) -> dns.message.Message:
    query = dns.message.make_query(name, rrtype, flags=0)
    return dns.message.from_wire((await zones.query_as(_OUTSIDE_CLIENT, query.to_wire())).response)
