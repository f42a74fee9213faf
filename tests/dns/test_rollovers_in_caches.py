"""Unbound validates a zone through every kind of rollover, beside what makes rollovers hard: the zone has
just moved in, another provider signs it, too, secondaries miss NOTIFY, or it becomes unsigned meanwhile.

Unbound asks one cache, which the test plays. That holds each answer until its TTL ends, whichever server gave
it, and returns every combination of the DS, the keys and the data that it holds at that moment.
"""

import asyncio
import functools
import itertools
import struct
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import dns.flags
import dns.message
import dns.rcode
import dns.rdata
import dns.rdatatype
import pytest
from packets import MemoryRecords
from signed_world import SignedWorld
from test_dns_unbound import UNBOUND, ask, unbound

from aspen.dns.answer.lookup import DnsSettings, View
from aspen.dns.answer.respond import DnsTransport, respond
from aspen.dns.dnssec.keys import Role, StoredKey
from aspen.dns.dnssec.records import CDS, DNSKEY, DS
from aspen.dns.dnssec.rollover import UNCHANGED, PolicyChange
from aspen.dns.primary.authoring import ZoneAuthor
from aspen.dns.text.presentation import format_rdata
from aspen.dns.wire.name import name_from_text
from aspen.dns.zones.authored_text import NewZone, RecordChange, RecordSet
from aspen.dns.zones.zone import ZoneSettings
from aspen.errors import ZoneError
from aspen.state.zones.commands import ZoneConfigure

pytestmark = pytest.mark.skipif(UNBOUND is None, reason="unbound is not installed")

ZONE, ABOVE = "zone.com.", "com."
APEX, PARENT = name_from_text(ZONE), name_from_text(ABOVE)
TICK_S, HOUR_S, DAY_S = 1_200, 3_600, 86_400
DS_TTL_S, DATA_TTL_S = 4 * HOUR_S, 6 * HOUR_S
NS1, NS2 = name_from_text("ns1.zone.com."), name_from_text("ns2.other.net.")
SECONDARY = "192.0.2.9"

Question = tuple[str, str]
Ask = Callable[[bytes], bytes | None]
DATA: list[Question] = [("h0." + ZONE, "A"), ("h0." + ZONE, "TXT"), ("nope." + ZONE, "A"), (ZONE, "SOA")]
KEYS, TRUST, TOP = (ZONE, "DNSKEY"), (ZONE, "DS"), (ABOVE, "DNSKEY")
QUERIES = {
    each: dns.message.make_query(*each, want_dnssec=True, id=0).to_wire()
    for each in (*DATA, KEYS, TRUST, TOP)
}
SPLIT = PolicyChange(single_type_signing=False)
KINDS: dict[str, tuple[PolicyChange, Role | PolicyChange]] = {
    "CSK": (UNCHANGED, Role.CSK),
    "KSK": (SPLIT, Role.KSK),
    "ZSK": (SPLIT, Role.ZSK),
    "algorithm": (UNCHANGED, PolicyChange(algorithm=15)),
}


def server(world: SignedWorld) -> Ask:
    view = View.build(MemoryRecords(), DnsSettings(), world.zones)

    @functools.cache
    def ask(query: bytes, index: int) -> bytes | None:
        return respond(query, view, DnsTransport.TCP)

    return lambda query: ask(query, world.index)


def late(of: Ask) -> tuple[Ask, Callable[[], None]]:
    """A secondary, which answers as the zone was when it was refreshed; and what refreshes it."""
    copy: dict[bytes, bytes | None] = {}

    def refresh() -> None:
        copy.update({QUERIES[each]: of(QUERIES[each]) for each in (*DATA, KEYS)})

    refresh()
    return copy.__getitem__, refresh


@functools.cache
def ttl_of(answer: bytes) -> int:
    reply = dns.message.from_wire(answer)
    return min(rrset.ttl for rrset in (*reply.answer, *reply.authority))


class Cache(asyncio.DatagramProtocol):
    """Holds answers, and gives a validator the chosen ones."""

    def __init__(self) -> None:
        self._held: dict[Question, dict[bytes, float]] = {each: {} for each in QUERIES}
        self._chosen: dict[Question, bytes] = {}
        self._seen: set[tuple[bytes, ...]] = set()

    def fill(self, now_s: float, question: Question, servers: list[Ask], ttl_s: int = 0) -> None:
        """`ttl_s` instead of that of the answer."""
        for each in servers:
            answer, held = each(QUERIES[question]), self._held[question]
            assert answer is not None
            held[answer] = max(now_s + (ttl_s or ttl_of(answer)), held.get(answer, 0))

    def combinations(self, now_s: float) -> Iterator[tuple[Question, bytes]]:
        """Chooses each combination that is new, and at least one."""
        for held in self._held.values():
            for wire in [wire for wire, until_s in held.items() if until_s <= now_s]:
                del held[wire]
        above, asked = next(iter(self._held[TOP])), False
        for ds, keys in itertools.product(self._held[TRUST], self._held[KEYS]):
            for question in DATA:
                for data in self._held[question]:
                    if asked and (ds, keys, data) in self._seen:
                        continue
                    asked = True
                    self._seen.add((ds, keys, data))
                    self._chosen = {TOP: above, TRUST: ds, KEYS: keys, question: data}
                    yield question, ds

    def connection_made(self, transport: Any) -> None:
        self._transport = transport

    def datagram_received(self, data: bytes, addr: Any) -> None:
        query = dns.message.from_wire(data)
        (asked,) = query.question
        wire = self._chosen.get((asked.name.to_text().lower(), dns.rdatatype.to_text(asked.rdtype)))
        if wire is None:
            reply = dns.message.make_response(query, recursion_available=True)
            reply.set_rcode(dns.rcode.REFUSED)
            wire = reply.to_wire()
        flags = struct.unpack_from(">H", wire, 2)[0] | dns.flags.RA | dns.flags.RD
        end = 12 + len(asked.name.to_wire()) + 4
        self._transport.sendto(
            data[:2] + struct.pack(">H", flags) + wire[4:12] + data[12:end] + wire[end:], addr
        )


class Scene:
    """The zone, its parent zone, and who else answers for it."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.world = self.registry = SignedWorld(folder / "zone", now_s=time.time())
        self.worlds = [self.world]
        self.servers: list[Ask] = [server(self.world)]
        self.cache = Cache()
        self.others_ds: list[bytes] = []
        self.each_tick: list[Callable[[], Any]] = []
        """What others do."""

    def another(self, name: str) -> SignedWorld:
        world = SignedWorld(self.folder / name, now_s=self.world.now_s)
        self.worlds.append(world)
        return world

    async def create(self, world: SignedWorld, policy: PolicyChange | None) -> None:
        records = (
            RecordSet("ns1", "A", 300, ("192.0.2.53",)),
            RecordSet("h0", "A", DATA_TTL_S, ("192.0.2.1",)),
        )
        await ZoneAuthor(world.proposer, world.zones).create(
            NewZone(ZONE, ("ns1", "ns2.other.net."), records=records)
        )
        if policy is not None:
            await world.security.secure(APEX, policy)

    async def found_parent(self, world: SignedWorld) -> None:
        self.registry, self.above = world, server(world)
        await ZoneAuthor(world.proposer, world.zones).create(NewZone(ABOVE, ("ns.example.net.",)))
        servers = RecordChange("set", "zone", "NS", ("ns1.zone", "ns2.other.net."), DAY_S)
        await ZoneAuthor(world.proposer, world.zones).change(PARENT, [servers])
        await world.security.secure(PARENT)

    async def follow_cds(self) -> None:
        """As a registry that looks every few hours."""
        if self.registry is self.world or int(self.world.now_s) % (5 * HOUR_S) >= TICK_S:
            return
        cds = self.world.zone(ZONE).made(APEX).get(CDS) if self.world.zone(ZONE).signatures_id else None
        if cds is not None:
            await self.put_ds(*(() if cds.rdatas == (bytes(5),) else cds.rdatas))

    async def put_ds(self, *ds: bytes) -> None:
        both = {*ds, *self.others_ds}
        there = (self.registry.zone(ABOVE).node(APEX) or {}).get(DS)
        if both != set(() if there is None else there.rdatas):
            change = RecordChange(
                "set", "zone", "DS", tuple(format_rdata(DS, each) for each in both), DS_TTL_S
            )
            if not both:
                change = RecordChange("delete", "zone", "DS")
            await ZoneAuthor(self.registry.proposer, self.registry.zones).change(PARENT, [change])
        self.world.parent.put(*both)
        self.world.parent.ttl_s = DS_TTL_S

    def fill(self) -> None:
        now_s = self.world.now_s
        for question in (TOP, TRUST):
            self.cache.fill(now_s, question, [self.above])
        for question in (KEYS, *DATA):
            self.cache.fill(now_s, question, self.servers)

    async def live(self, resolver: Path, port: int, until: Callable[[], bool], days: int = 30) -> None:
        """Let time pass, and ask every 20 minutes, also for a day after the end."""
        ends = 0
        for _ in range(days * DAY_S // TICK_S):
            self.fill()
            for world in self.worlds:
                world.now_s += TICK_S
            self.fill()
            for step in self.each_tick:
                if (result := step()) is not None:
                    await result
            await self.follow_cds()
            self.fill()
            for world in self.worlds:
                world.lead_anew()
                await world.renew()
            self.fill()
            await self.ask(resolver, port)
            ends = ends + 1 if until() else 0
            if ends > DAY_S // TICK_S:
                return
        raise AssertionError((await self.world.security.status(APEX)).next)

    async def ask(self, resolver: Path, port: int) -> None:
        for question, ds in self.cache.combinations(self.world.now_s):
            await flush(resolver)
            reply = await ask(port, *question, want_dnssec=True)
            status = (await self.world.security.status(APEX)).next
            expected = dns.rcode.NXDOMAIN if "nope" in question[0] else dns.rcode.NOERROR
            assert reply.rcode() == expected, f"{question}: {reply.to_text()}\n{status}"
            is_trusted = any(rrset.rdtype == dns.rdatatype.DS for rrset in dns.message.from_wire(ds).answer)
            assert bool(reply.flags & dns.flags.AD) is is_trusted, f"{question}: {reply.to_text()}\n{status}"


async def flush(resolver: Path) -> None:
    reader, writer = await asyncio.open_unix_connection(str(resolver / "control"))
    writer.write(b"UBCT1 flush_zone .\n")
    assert (await reader.read()).startswith(b"ok")
    writer.close()


@asynccontextmanager
async def validator(scene: Scene, folder: Path) -> AsyncIterator[tuple[Path, int]]:
    """Unbound, which trusts the parent zone. Its folder and port."""
    loop = asyncio.get_running_loop()
    transport, _ = await loop.create_datagram_endpoint(lambda: scene.cache, local_addr=("127.0.0.1", 0))
    anchor = (await scene.registry.security.status(PARENT)).ds
    lines = [
        '  module-config: "validator iterator"',
        f'  trust-anchor: "{ABOVE} IN DS {anchor}"',
        '  val-override-date: "-1"',  # the test turns the clock
        "remote-control:",
        "  control-enable: yes",
        f'  control-interface: "{folder}/control"',
        "forward-zone:",
        '  name: "."',
        f"  forward-addr: 127.0.0.1@{transport.get_extra_info('sockname')[1]}",
    ]
    try:
        with unbound(folder, *lines) as port:
            yield folder, port
    finally:
        transport.close()


async def begin(scene: Scene, change: Role | PolicyChange) -> None:
    security = scene.world.security
    if isinstance(change, PolicyChange):
        await security.secure(APEX, change)
    else:
        await security.roll_over(APEX, change)


def settled(scene: Scene) -> Callable[[], bool]:
    def ended() -> bool:
        zone = scene.world.zone(ZONE)
        return not zone.signatures_id or not scene.world.keys.of(zone.zone_id).ring.rollovers

    return ended


async def signed(scene: Scene, policy: PolicyChange, above: SignedWorld | None = None) -> None:
    """A zone that validators trust."""
    await scene.found_parent(above or scene.another("com"))
    await scene.create(scene.world, policy)
    for _ in range(2 * DAY_S // TICK_S):
        for world in scene.worlds:
            world.now_s += TICK_S
        await scene.follow_cds()
        await scene.world.renew()
    assert settled(scene)()


@pytest.fixture
def scene(tmp_path):
    scene = Scene(tmp_path)
    yield scene
    for world in scene.worlds:
        world.store.close()


@pytest.mark.parametrize("kind", KINDS)
async def test_after_moving_in(kind, scene, tmp_path):
    """Caches have the former server's DNSKEY records for a day."""
    policy, change = KINDS[kind]
    world, former = scene.world, scene.another("former")
    await scene.found_parent(scene.another("com"))
    await scene.create(former, policy)
    keys = former.security.stored_keys.list(APEX, private=True)
    await scene.put_ds(*(wire(DS, each.ds) for each in keys if each.ds))
    await scene.create(world, None)
    stored = [StoredKey(each.private_key, each.algorithm, Role[each.role.upper()]) for each in keys]
    await world.security.stored_keys.bring_in(APEX, stored)
    await world.security.secure(APEX)
    scene.cache.fill(world.now_s, KEYS, [server(former)], DAY_S)
    for question in DATA:
        scene.cache.fill(world.now_s, question, [server(former)])
    await begin(scene, change)
    async with validator(scene, tmp_path) as (folder, port):
        await scene.live(folder, port, settled(scene))


@pytest.mark.parametrize("kind", ["CSK", "KSK", "ZSK"])
async def test_beside_another_provider(kind, scene, tmp_path):
    """Its operator copies our new keys after a day (RFC 8901 §6.2)."""
    policy, change = KINDS[kind]
    await signed(scene, policy)
    ours, theirs = scene.world, scene.another("other")
    await scene.create(theirs, policy)
    scene.servers.append(server(theirs))

    async def copy(source: SignedWorld, to: SignedWorld) -> None:
        keys = tuple(each.dnskey for each in source.security.stored_keys.list(APEX) if each.role != "ksk")
        await ZoneAuthor(to.proposer, to.zones).change(
            APEX, [RecordChange("add", "@", "DNSKEY", keys, HOUR_S)]
        )

    def show() -> None:
        for name, world in ((NS1, ours), (NS2, theirs)):
            ours.parent.providers[name] = world.zone(ZONE).made(APEX)[DNSKEY]

    await copy(ours, theirs)
    await copy(theirs, ours)
    scene.others_ds = [wire(DS, each.ds) for each in theirs.security.stored_keys.list(APEX) if each.ds]
    await scene.put_ds(*(wire(DS, each.ds) for each in ours.security.stored_keys.list(APEX) if each.ds))
    with pytest.raises(ZoneError.RuleBroken, match="all must use one algorithm"):
        await ours.security.secure(APEX, PolicyChange(algorithm=15))
    await begin(scene, change)
    begun_s = ours.now_s

    async def operate() -> None:
        if ours.now_s == begun_s + DAY_S:
            await copy(ours, theirs)
        show()

    show()
    scene.each_tick.append(operate)
    async with validator(scene, tmp_path) as (folder, port):
        await scene.live(folder, port, settled(scene))


@pytest.mark.parametrize("kind", KINDS)
async def test_with_secondaries_that_miss_notify(kind, scene, tmp_path):
    """One asks by itself, after REFRESH. One has no connection for two days at a time."""
    policy, change = KINDS[kind]
    await signed(scene, policy)
    world = scene.world
    world.apply(ZoneConfigure(APEX, ZoneSettings(notify=(SECONDARY,))))
    for pause_s, address in ((7_200, ""), (2 * DAY_S, SECONDARY)):
        answers, refresh = late(server(world))
        scene.servers.append(answers)

        def follow(
            pause_s: int = pause_s, address: str = address, refresh: Callable[[], None] = refresh
        ) -> None:
            if int(world.now_s - begun_s) % pause_s < TICK_S:
                refresh()
                world.parent.serials[address] = world.zone(ZONE).serial

        scene.each_tick.append(follow)
    begun_s = world.now_s
    world.parent.serials[SECONDARY] = world.zone(ZONE).serial
    await begin(scene, change)
    async with validator(scene, tmp_path) as (folder, port):
        await scene.live(folder, port, settled(scene))


@pytest.mark.parametrize("kind", KINDS)
async def test_when_it_becomes_unsigned_by_force(kind, scene, tmp_path):
    """The parent zone is here, too, and has a DS."""
    policy, change = KINDS[kind]
    await signed(scene, policy, scene.world)
    await begin(scene, change)
    scene.fill()
    status = await scene.world.security.unsecure(APEX, force=True)
    assert "when the TTL of its DS has passed, the zone becomes unsigned" in status.next
    async with validator(scene, tmp_path) as (folder, port):
        await scene.live(folder, port, lambda: not scene.world.zone(ZONE).signatures_id)


def wire(rrtype: int, text: str) -> bytes:
    return bytes(dns.rdata.from_text("IN", dns.rdatatype.RdataType(rrtype), text).to_wire())
