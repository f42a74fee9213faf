"""Unbound validates a zone through every kind of rollover, under difficult conditions.

The zone has just migrated, is also signed by another provider, has secondaries that miss NOTIFY, or is
unsigned during the rollover.

Unbound queries a simulated cache. The cache keeps each server's answers until their TTLs expire, and serves
every combination of the DS, keys and data that it currently has.
"""

import asyncio
import functools
import itertools
import struct
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import dns.flags
import dns.message
import dns.rcode
import dns.rdata
import pytest

from aspen.dns.dnssec.records import CDS, DNSKEY
from aspen.dns.text.presentation import format_rdata
from aspen.dns.wire.message import DS
from aspen.dns.wire.name import name_from_text
from aspen.operations.zone_data import PolicyChange
from tests.support.dns.answerer import query_of
from tests.support.dns.rollover_model import HOSTS, ROLLOVERS, RolloverWorld
from tests.support.dns.signed_world import APEX, DAY_S, HOUR_S, PINNED_NOW_S, ZONE, refused
from tests.support.dns.validators import resolved, strict_unbound

pytestmark = [pytest.mark.slow, pytest.mark.nightly, pytest.mark.both_loops]

ABOVE = "com"
SECONDARY = "192.0.2.9"
SERVERS = (f"ns1.{ZONE}.", "ns2.other.net.")
TICK_S = 1_200
DS_TTL_S = 4 * HOUR_S
KINDS = ["CSK", "KSK", "ZSK", "13 to 15"]
"""At full size, every test tries each kind. Otherwise, each test tries a different one."""
DATA = [(f"h0.{ZONE}", "A"), (f"h0.{ZONE}", "TXT"), (f"nope.{ZONE}", "A"), (ZONE, "SOA")]
KEYS = (ZONE, "DNSKEY")
TRUST = (ZONE, "DS")
TOP = (ABOVE, "DNSKEY")

Question = tuple[str, str]
Ask = Callable[[Question], bytes]
read = functools.cache(dns.message.from_wire)


def server(member: RolloverWorld) -> Ask:
    timeless = member.server(now_s=0)
    ask = functools.cache(lambda question, _index: timeless.octets(query_of(*question)))
    return lambda question: ask(question, member.index)


class Cache(asyncio.DatagramProtocol):
    """Stores answers and serves a chosen combination of them to a validator."""

    def __init__(self) -> None:
        self._held: dict[Question, dict[bytes, float]] = {each: {} for each in (*DATA, KEYS, TRUST, TOP)}
        self._chosen: dict[Question, bytes] = {}
        self._seen: set[tuple[bytes, ...]] = set()

    def fill(self, now_s: float, question: Question, servers: list[Ask], ttl_s: int = 0) -> None:
        """Cache each server's answer. `ttl_s` overrides the answer's TTL."""
        for each in servers:
            answer = each(question)
            held = self._held[question]
            lowest_s = min(rrset.ttl for rrset in (*read(answer).answer, *read(answer).authority))
            held[answer] = max(now_s + (ttl_s or lowest_s), held.get(answer, 0))

    def combinations(self, now_s: float) -> Iterator[tuple[Question, bytes]]:
        """Select each combination that has not been tried yet, and at least one."""
        for held in self._held.values():
            for wire in [wire for wire, until_s in held.items() if until_s <= now_s]:
                del held[wire]
        above = next(iter(self._held[TOP]))
        asked = False
        for ds, keys, question in itertools.product(self._held[TRUST], self._held[KEYS], DATA):
            for data in self._held[question]:
                if not asked or (ds, keys, data) not in self._seen:
                    asked = True
                    self._seen.add((ds, keys, data))
                    self._chosen = {TOP: above, TRUST: ds, KEYS: keys, question: data}
                    yield question, ds

    def connection_made(self, transport: Any) -> None:
        self._transport = transport

    def datagram_received(self, data: bytes, addr: Any) -> None:
        query = dns.message.from_wire(data)
        (asked,) = query.question
        wire = self._chosen.get((asked.name.to_text(omit_final_dot=True).lower(), asked.rdtype.name))
        if wire is None:
            reply = dns.message.make_response(query, recursion_available=True)
            reply.set_rcode(dns.rcode.REFUSED)
            wire = reply.to_wire()
        flags = struct.unpack_from(">H", wire, 2)[0] | dns.flags.RA | dns.flags.RD
        end = 12 + len(asked.name.to_wire()) + 4
        head = data[:2] + struct.pack(">H", flags) + wire[4:12]
        self._transport.sendto(head + data[12:end] + wire[end:], addr)


class Scene:
    """The zone, its parent, and any other servers that answer for it."""

    def __init__(self, folder: Path, kind: str) -> None:
        self.folder = folder
        self.cache = Cache()
        self.policy, self.change, _ = ROLLOVERS[kind]
        self.member = self.registry = RolloverWorld(folder / "zone", now_s=PINNED_NOW_S)
        self.members = [self.member]
        self.servers = [server(self.member)]
        self.others_ds: list[bytes] = []

    def another(self, name: str) -> RolloverWorld:
        self.members.append(RolloverWorld(self.folder / name, now_s=self.member.now_s))
        return self.members[-1]

    async def sign(self, member: RolloverWorld) -> None:
        await member.create(HOSTS[0], servers=SERVERS)
        await member.secure(self.policy)

    async def create_parent(self, member: RolloverWorld) -> None:
        self.registry = member
        self.above = server(member)
        await member.signed(*(f"example {DAY_S} NS {each}" for each in SERVERS), zone=ABOVE)

    async def trusted(self, above: RolloverWorld) -> None:
        """Sign the zone, and wait until validators trust it."""
        await self.create_parent(above)
        await self.sign(self.member)
        for _ in range(2 * DAY_S // TICK_S):
            self.tick()
            await self.follow_cds()
            await self.member.renew()
        assert not self.member.stages()

    async def follow_cds(self) -> None:
        """Simulate a registry that polls CDS every few hours."""
        looks = self.registry is not self.member and int(self.member.now_s) % (5 * HOUR_S) < TICK_S
        if looks and (cds := self.member.published(CDS)):
            await self.put_ds(*cds)

    async def put_ds(self, *ds: bytes) -> None:
        both = {*ds, *self.others_ds}
        there = self.registry.node(ZONE, ABOVE).get(DS)
        if there is None or both != set(there.rdatas):
            data = " | ".join(format_rdata(DS, each) for each in both)
            await self.registry.change(f"set example {DS_TTL_S} DS {data}", zone=ABOVE)
        self.member.parent.put(*both)
        self.member.parent.ttl_s = DS_TTL_S

    def tick(self) -> None:
        for member in self.members:
            member.now_s += TICK_S

    def fill(self) -> None:
        for question in (TOP, TRUST, KEYS, *DATA):
            servers = [self.above] if question in (TOP, TRUST) else self.servers
            self.cache.fill(self.member.now_s, question, servers)

    async def live(self, others: Any = None) -> None:
        """Validate every 20 minutes until a day after the rollover ends. `others` runs at the same
        interval."""
        listen = asyncio.get_running_loop().create_datagram_endpoint
        transport, _ = await listen(lambda: self.cache, local_addr=("127.0.0.1", 0))
        anchor = f"DS {(await self.registry.status(ABOVE)).ds}"
        ends = 0
        port = transport.get_extra_info("sockname")[1]
        lines = [
            '  val-override-date: "-1"',  # the test uses simulated time
            f'remote-control:\n  control-enable: yes\n  control-interface: "{self.folder}/control"',
            f'forward-zone:\n  name: "."\n  forward-addr: 127.0.0.1@{port}',
        ]
        with closing(transport), strict_unbound(self.folder, ABOVE, [anchor], *lines) as resolver:
            for _ in range(30 * DAY_S // TICK_S):
                self.fill()
                self.tick()
                self.fill()
                if others is not None:
                    await others()
                await self.follow_cds()
                self.fill()
                for member in self.members:
                    member.change_leader()
                    await member.renew()
                self.fill()
                await self.ask(resolver)
                ends = 0 if self.member.stages() else ends + 1
                if ends > DAY_S // TICK_S:
                    return
        raise AssertionError((await self.member.status()).next)

    async def ask(self, resolver: int) -> None:
        for question, ds in self.cache.combinations(self.member.now_s):
            reader, writer = await asyncio.open_unix_connection(self.folder / "control")
            writer.write(b"UBCT1 flush_zone .\n")
            assert (await reader.read()).startswith(b"ok")
            writer.close()
            expected = "NXDOMAIN" if "nope" in question[0] else "NOERROR", bool(read(ds).answer)
            assert (await resolved(resolver, *question))[:2] == expected, (await self.member.status()).next


@pytest.fixture
def scene(kind, tmp_path):
    scene = Scene(tmp_path, kind)
    yield scene
    for member in scene.members:
        member.store.close()


def ds_of_keys(member: RolloverWorld) -> list[bytes]:
    return [dns.rdata.from_text("IN", "DS", each.ds).to_wire() for each in member.export_keys() if each.ds]


@pytest.mark.parametrize("kind", KINDS)
async def test_after_migration(scene):
    """Caches have the former server's DNSKEY records for a day."""
    member = scene.member
    former = scene.another("former")
    await scene.create_parent(scene.another("com"))
    await scene.sign(former)
    await scene.put_ds(*ds_of_keys(former))
    await member.create(HOSTS[0], servers=SERVERS)
    await member.copy_keys_from(former)
    await member.secure()
    for question in (KEYS, *DATA):
        scene.cache.fill(member.now_s, question, [server(former)], DAY_S if question is KEYS else 0)
    await member.begin(scene.change)
    await scene.live()


@pytest.mark.parametrize("kind", KINDS[:3])
async def test_with_another_provider(scene):
    """The other provider's operator copies our new keys after a day (RFC 8901 §6.2)."""
    await scene.trusted(scene.another("com"))
    ours = scene.member
    theirs = scene.another("other")
    start_s = scene.member.now_s
    await scene.sign(theirs)
    scene.servers.append(server(theirs))

    async def copy(source: RolloverWorld, to: RolloverWorld) -> None:
        keys = (each.dnskey for each in source.export_keys() if each.role != "ksk")
        await to.change(f"add @ {HOUR_S} DNSKEY {' | '.join(keys)}")

    async def operate() -> None:
        if round(ours.now_s - start_s) == DAY_S:
            await copy(ours, theirs)
        for name, member in zip(SERVERS, (ours, theirs), strict=True):
            ours.parent.providers[name_from_text(name)] = member.made()[APEX][DNSKEY]

    await copy(ours, theirs)
    await copy(theirs, ours)
    scene.others_ds = ds_of_keys(theirs)
    await scene.put_ds(*ds_of_keys(ours))
    with refused("all must use one algorithm"):
        await ours.begin(PolicyChange(algorithm=15))
    await ours.begin(scene.change)
    await operate()
    await scene.live(operate)


@pytest.mark.parametrize("kind", KINDS)
async def test_with_secondaries_that_miss_notify(scene):
    """One secondary polls every REFRESH. The other is disconnected for two days at a time."""
    await scene.trusted(scene.another("com"))
    member = scene.member
    primary = scene.servers[0]
    start_s = scene.member.now_s
    member.configure(notify=(SECONDARY,))
    secondaries = [("", 7_200, {}), (SECONDARY, 2 * DAY_S, {})]
    scene.servers += [copy.get for *_, copy in secondaries]

    async def refresh() -> None:
        for address, pause_s, copy in secondaries:
            if round(member.now_s - start_s) % pause_s == 0:
                copy.update({question: primary(question) for question in (*DATA, KEYS)})
                member.parent.serials[address] = member.serial()

    await refresh()
    await member.begin(scene.change)
    await scene.live(refresh)


@pytest.mark.parametrize("kind", KINDS)
async def test_forced_unsigning(scene):
    """The parent zone is in the same cluster and has a DS."""
    await scene.trusted(scene.member)
    await scene.member.begin(scene.change)
    scene.fill()
    status = await scene.member.unsecure(force=True)
    assert "when the TTL of its DS has passed, the zone becomes unsigned" in status.next
    await scene.live()
    assert not scene.member.is_signed()
