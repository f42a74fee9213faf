"""What the operator and the clients of a random cluster see, without using the code of `aspen apply`."""

import asyncio
from contextlib import suppress
from functools import lru_cache
from ipaddress import ip_address
from typing import NamedTuple

import dns.message
import dns.query
import dns.tsig
import dns.xfr

from aspen.base.limits import DNS_NEGATIVE_TTL_S
from aspen.dns.wire.name import name_from_text
from aspen.operations.views import QUERY_AS
from tests.support.real_node import HOST
from tests.support.state.zone_helpers import follow_aliases, update_catalog
from tests.tools.apply.random_cluster import (
    CONSUMED_CATALOG,
    KEYS,
    LABELS,
    OWN_CATALOG,
    UNAPPROVED_LABEL,
    ZONES,
)
from tests.zones.interruptions.site import OUTSIDER, Site

CLIENTS = (OUTSIDER, "127.4.0.7", "127.4.1.7", "127.4.1.77", "127.5.0.7", *KEYS)
"""A key stands for the outsider with that key."""

_NAMES = [f"{label}.{zone}".removeprefix("@.") for zone in ZONES for label in LABELS]
_QUESTIONS = [
    *((name, rrtype) for name in _NAMES for rrtype in ("A", "TXT")),
    *((f"{label}.{zone}", "A") for zone in ZONES for label in ("ns", UNAPPROVED_LABEL)),
    *((zone, "NS") for zone in (*ZONES, "ad.shop.example.", OWN_CATALOG, CONSUMED_CATALOG)),
    *((f"dc1.{zone}", "A") for zone in (ZONES[-1], "member.example.")),
]
_QUERIES = [dns.message.make_query(*question, flags=0).to_wire() for question in _QUESTIONS]
_GENERATED_TYPES = ("SOA", "RRSIG", "NSEC", "NSEC3", "NSEC3PARAM", "DNSKEY", "CDNSKEY", "CDS", "DS", "HINFO")
"""Their data depends on the number of commands, or on random keys. HINFO is the placeholder of an ALIAS."""


class Sight(NamedTuple):
    """A record that a client gets."""

    client: str
    record: str


async def settle(site: Site) -> None:
    """Do what the leader would do in the background."""
    consumer = site.zones_part._catalog_consumer
    await consumer.run(site.node.clock.wall_ms(), 0)
    await consumer._transfers.wait()
    await update_catalog(site.handle)
    await _follow_chains(site, at_s=0)


async def outlast_grace_periods(site: Site) -> None:
    """If its target is empty, each ALIAS of a chain keeps its name's addresses for the negative TTL."""
    for links in range(1, len(LABELS) + 1):
        await _follow_chains(site, at_s=links * DNS_NEGATIVE_TTL_S)


async def _follow_chains(site: Site, at_s: int) -> None:
    for _ in LABELS:  # An ALIAS may follow another.
        index = site.handle.applied_index
        await follow_aliases(site.handle, at_s)
        if site.handle.applied_index == index:
            break


async def serials(site: Site) -> dict[str, int]:
    return {zone["name"]: zone["serial"] for zone in (await site.handle.get_json("/v1/zones"))["zones"]}


async def configuration(site: Site, environment: dict[str, str]) -> set[str]:
    """Describe everything but records and signing. The tokens must work with their secrets."""
    get = site.handle.get_json
    lines = {f"{path}: {await get(f'/v1/{path}')}" for path in ("grants", "tsig-keys")}
    for view in (await get("/v1/views"))["views"]:
        lines.add(f"view {view | {'zones': None}}")
    for rule in (await get("/v1/forwards"))["rules"]:
        lines.add(f"rule {rule | {'warnings': None}}")
    for check in (await get("/v1/checks"))["checks"]:
        status = await get(f"/v1/checks/{check['service']}")
        lines.add(f"check {check['service']} {status['config']}")
    for token in (await get("/v1/tokens"))["tokens"]:
        bearer = f"Bearer {environment['TOKEN_' + token['name'].upper()]}"
        own = await site.handle.send("GET", "/v1/tokens/self", Authorization=bearer)
        lines.add(f"token {own.json | {'created_s': None}}")
    for zone in (await get("/v1/zones"))["zones"]:
        role = zone["secondary"] and zone["secondary"]["primaries"], zone["catalog"], "consumer" in zone
        lines.add(f"zone {zone['name']} {role} {zone['settings']}")
        if zone["secondary"]:  # It has no file, so its comments stay as they are.
            continue
        for layer in (zone["name"], *(f"{zone['name']}.{view}" for view in zone.get("variants", ()))):
            for rrset in (await get(f"/v1/zones/{layer}/records?inactive=true"))["records"]:
                notes = [*rrset.get("disabled", ()), *(each["content"] for each in rrset.get("comments", ()))]
                if notes and rrset.get("state") != "inherited":
                    lines.add(f"{layer} notes at {rrset['name']} {rrset['type']}: {notes}")
    return lines


async def signing(site: Site) -> set[str]:
    lines = set()
    for zone in await serials(site):
        status = await site.handle.get_json(f"/v1/zones/{zone}/dnssec")
        zone_keys = site.node.dnssec.keys_of(name_from_text(zone))
        keys = [(key["role"], key["algorithm"]) for key in status["keys"]]
        policy = zone_keys and zone_keys.ring.policy
        lines.add(f"{zone} is signed: {status['signed']} {status['denial']} {policy} {keys}")
    return lines


async def answers(site: Site) -> set[str]:
    """Describe the response to each query of each client."""
    lines = set()
    for client, reply in await _replies(site):
        message = _parse(reply)
        records = sorted(f"{rrset.ttl} {rrset.name} {data}" for rrset in message.answer for data in rrset)
        lines.add(f"{client} asks {message.question[0]}: {message.rcode().name} {records}")
    return lines


async def sights(site: Site) -> set[Sight]:
    """Return all records that the clients get, by query or by transfer."""
    seen = {Sight(client, record) for client, reply in await _replies(site) for record in _in_reply(reply)}
    return seen | await asyncio.to_thread(_transfer, site, await _clients(site), list(await serials(site)))


async def _clients(site: Site) -> list[str]:
    keys = [key["name"] for key in (await site.handle.get_json("/v1/tsig-keys"))["keys"]]
    return [client for client in CLIENTS if client not in KEYS or f"{client}." in keys]


async def _replies(site: Site) -> list[tuple[str, bytes]]:
    """Ask as `GET /v1/query-as` does, but without the cost of HTTP."""
    answer = site.node.http.router.handlers[QUERY_AS].__self__._answer
    replies = []
    for client in await _clients(site):
        host, key = (OUTSIDER, name_from_text(client)) if client in KEYS else (client, b"")
        address = ip_address(host).packed
        replies += [(client, await answer(query, address, (host, 0), key)) for query in _QUERIES]
    return replies


def _transfer(site: Site, clients: list[str], zones: list[str]) -> set[Sight]:
    seen = set()
    for client in clients:
        options = {"port": site.node.dns_address[1], "source": client, "timeout": 30}
        if client in KEYS:
            options |= {"source": OUTSIDER, "keyring": dns.tsig.Key(client, KEYS[client])}
        for zone in zones:
            with suppress(dns.xfr.TransferError):
                for message in dns.query.xfr(HOST, zone, relativize=False, **options):
                    seen.update(Sight(client, record) for record in _records(message))
    return seen


_parse = lru_cache(maxsize=2_000)(dns.message.from_wire)


@lru_cache(maxsize=2_000)
def _in_reply(reply: bytes) -> list[str]:
    return _records(_parse(reply))


def _records(message: dns.message.Message) -> list[str]:
    return [
        # The label of a catalog's member depends on the zone's ID.
        f"{rrset.name.parent() if rrset.rdtype.name == 'PTR' else rrset.name} {rrset.rdtype.name} {data}"
        for rrset in (*message.answer, *message.authority, *message.additional)
        if rrset.rdtype.name not in _GENERATED_TYPES
        for data in rrset
    ]
