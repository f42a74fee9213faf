"""A node whose requests can be interrupted, and what its operator and outsiders see of it."""

import asyncio
import json
import shutil
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path
from typing import Any, NamedTuple

import dns.message
import dns.query
import dns.xfr

from aspen.api import KvClient
from aspen.dns.dnssec.records import DNSKEY
from aspen.dns.wire.name import name_from_text
from aspen.errors import NoLeader
from aspen.node.zones import Zones
from aspen.operations import registry
from aspen.state.audit.actor import is_requested
from aspen.state.kv.commands import KvSet
from aspen.state.kv.reader import LmdbKv
from aspen.state.zones.reader import LmdbZones
from aspen.zones.signing.previous_keys import previous_keys
from tests.support.dns.forwarding import ScriptedResolver
from tests.support.dns.scripted_primary import SOA, answer_with
from tests.support.http.http_fakes import Answer, Client
from tests.support.node_handle import NodeHandle, quiet_node
from tests.support.real_node import HOST
from tests.support.waiting import eventually

OUTSIDER = "127.2.0.7"
GUEST = "127.3.0.7"
PRIMARY = "<primary>"
"""In the body of a request, this stands for the address of a server that runs `serve_any_zone`."""
PRIMARY_PORT = "<port>"

_TIMEOUT_S = 30
_DAY_MS = 86_400_000
_DRAIN_MARKER = registry.service_key("web", "127-0-0-1") + registry.DRAINED
_PROBES = (("", "NS"), ("", "DS"), ("dc1.", "A"), ("a.zones.", "PTR"))
_VARYING_TYPES = ("SOA", "RRSIG", "NSEC", "NSEC3", "DNSKEY", "CDNSKEY", "CDS", "DS")
"""Their data depends on the number of commands, or on random keys."""


class Request(NamedTuple):
    method: str
    path: str
    body: Any = None


async def serve_any_zone(query: bytes, _reader: asyncio.StreamReader) -> AsyncIterator[bytes]:
    """Answer a transfer with a zone that is also a valid catalog."""
    records = ["@ 60 NS dc1", "dc1 60 A 10.30.0.1", 'version 0 TXT "2"', "a.zones 0 PTR member.example."]
    yield answer_with(query, [SOA.format(5), *records, SOA.format(5)])


class Site:
    def __init__(self, handle: NodeHandle, primary: str) -> None:
        self.handle = handle
        self.node = handle.node
        self._primary = primary
        (self.zones_part,) = (part for part in self.node.parts.all if isinstance(part, Zones))

    async def send(self, request: Request, **headers: str) -> Answer:
        """Return once the request has ended. A streamed response arrives before its last command."""
        method, path, body = request
        if isinstance(body, dict):
            port = self._primary.rpartition(":")[2]
            body = json.dumps(body).replace(PRIMARY, self._primary).replace(PRIMARY_PORT, port).encode()
        service = self.node.http._listeners[0].service
        others = service.in_flight
        client = Client(self.handle.address)
        try:
            response = await client.request(method, path, body, **headers)
            await eventually(lambda: service.in_flight <= others, "the request ends")
        finally:
            await client.close()
        return response

    async def require(self, request: Request, **headers: str) -> Answer:
        response = await self.send(request, **headers)
        assert response.status < 300, (request, response.body)
        return response

    async def interrupt(self, request: Request, commands: int, **headers: str) -> None:
        """Send a request, of which only the first commands reach the log."""
        handle = self.handle

        async def propose(command: Any) -> Any:
            if len(handle.commands) > commands:
                raise NoLeader("the node has died")
            return await handle.propose(command)

        handle.commands.clear()
        handle.instead = propose
        await self.send(request, **headers)
        handle.instead = None
        assert len(handle.commands) > commands, "the request ended before its interruption"

    async def drain_address(self) -> None:
        """Drain 127.0.0.1 in the service `web`, although no leader task has made it an instance."""
        await self.node.proposer.propose(KvSet(((_DRAIN_MARKER, b""),)))

    # --- the leader's tasks -------------------------------------------------------------------

    async def repair(self) -> None:
        await self.node.dnssec.rollovers.run(self.node.clock.wall_ms(), 0)

    async def publish_ds_records(self) -> None:
        """Let enough time pass for the parents of newly signed zones to get their DS records."""
        for day in range(3):
            await self.node.dnssec.rollovers.run(self.node.clock.wall_ms() + day * _DAY_MS, 0)

    async def _update_catalog(self) -> None:
        await self.zones_part._catalog_producer.run(self.node.clock.wall_ms(), 0)

    # --- observations -------------------------------------------------------------------------

    async def _zones(self) -> dict[str, Any]:
        return {zone["name"]: zone for zone in (await self.handle.get_json("/v1/zones"))["zones"]}

    async def state(self) -> set[str]:
        """Describe what the operator sees, in lines that are the same for every complete run."""
        await self._update_catalog()
        entries = (await KvClient(self.node).scan("")).entries
        # A voter writes and deletes its ballot in the background, at times that differ between runs.
        entries = [entry for entry in entries if not entry.key.startswith(b"aspen/checks/ballots/")]
        lines = {f"the key {entry.key} is {entry.value}" for entry in entries}
        lines.add(f"the address is drained: {LmdbKv(self.node.store).get(_DRAIN_MARKER) is not None}")
        for path in ("/v1/views", "/v1/forwards"):
            lines.add(f"{path} shows {await self.handle.get_json(path)}")
        for apex, zone in (await self._zones()).items():
            facts = zone["settings"] | {
                "primaries": zone["secondary"] and zone["secondary"]["primaries"],
                "consumed": "consumer" in zone,
                "catalog": zone["catalog"],
                "variants": sorted(zone.get("variants", ())),
            }
            status = await self.handle.get_json(f"/v1/zones/{apex}/dnssec")
            facts |= {name: status[name] for name in ("signed", "denial", "had_nsec3")}
            facts |= {name: len(status[name]) for name in ("keys", "steps")}
            facts |= self._key_facts(name_from_text(apex))
            lines.update(f"{apex} has {name} = {value}" for name, value in facts.items())
            for layer in (apex, *(f"{apex}.{view}" for view in facts["variants"])):
                for rrset in (await self.handle.get_json(f"/v1/zones/{layer}/records"))["records"]:
                    record = _describe(rrset["name"], rrset["type"], str(sorted(rrset["data"])))
                    if rrset["type"] == "SOA":
                        record += f" with the timers {rrset['data'][0].split()[3:]}"
                    lines.add(f"{layer} has {record}")
        return lines

    def _key_facts(self, apex: bytes) -> dict[str, Any]:
        """Describe the keys of other servers, which no listing includes."""
        zones = LmdbZones(self.node.store)
        with zones.existing(apex) as zone:
            dnskeys = zone.dnssec_node(apex).get(DNSKEY)
        return {
            "DNSKEY records": 0 if dnskeys is None else len(dnskeys.rdatas),
            "previous keys": previous_keys(self.node.proposer, zones, apex),
        }

    async def state_without(self, *zones: str) -> set[str]:
        """Delete zones, which shows whether the cluster knows the records that it has added for them."""
        for zone in zones:
            await self.send(Request("DELETE", f"/v1/zones/{zone}"))
        return await self.state()

    async def exposure(self) -> set[str]:
        """Describe the records that clients outside the internal view get, by query or by transfer."""
        await self._update_catalog()
        zones = await self._zones()
        return await asyncio.to_thread(
            lambda: {
                line for zone in zones for client in (OUTSIDER, GUEST) for line in self._probe(zone, client)
            }
        )

    def _probe(self, zone: str, client: str) -> set[str]:
        options = {"port": self.node.dns_address[1], "source": client, "timeout": _TIMEOUT_S}
        queries = (dns.message.make_query(prefix + zone, rrtype) for prefix, rrtype in _PROBES)
        replies = {"query": [dns.query.udp(query, HOST, **options) for query in queries]}
        with suppress(dns.xfr.TransferError):
            replies["transfer"] = list(dns.query.xfr(HOST, zone, relativize=False, **options))
        return {
            f"a {way} by {client} gets {_describe(str(rrset.name), rrset.rdtype.name, str(data))}"
            for way, messages in replies.items()
            for message in messages
            for rrset in (*message.answer, *message.authority, *message.additional)
            for data in rrset
        }


def _describe(owner: str, rrtype: str, data: str) -> str:
    if ".zones." in owner:  # The label of a catalog's member depends on the zone's ID.
        owner = "*.zones." + owner.partition(".zones.")[2]
    return f"{owner} {rrtype}" if rrtype in _VARYING_TYPES else f"{owner} {rrtype} {data}"


@asynccontextmanager
async def running_site(folder: Path, primary: str, *, settle: bool = True) -> AsyncIterator[Site]:
    """Run a node that does nothing on its own."""
    async with AsyncExitStack() as stack:
        resolver = ScriptedResolver()
        await resolver.start(stack)
        dns_settings = {"workers": 0, "resolvers": [resolver.address], "forward_for": ["127.1.0.0/16"]}
        running = quiet_node(
            folder, lambda _: is_requested(), dns=dns_settings, settle=settle, check_local=True
        )
        handle = await stack.enter_async_context(running)
        site = Site(handle, primary)
        await site.zones_part._refresher.close()
        for backlog in site.zones_part.backlogs():
            stack.push_async_callback(backlog.reset)
        yield site


@asynccontextmanager
async def copy_of_site(folder: Path, primary: str) -> AsyncIterator[Site]:
    """Run a node on a copy of the data that `running_site` has left."""
    copy = shutil.copytree(folder, folder.with_name("copy"))
    async with running_site(copy, primary, settle=False) as site:
        yield site
    shutil.rmtree(copy)
