"""A node's zones with signing, over a store in a folder, and what others' programs say of them."""

import asyncio
import random
import re
import shutil
import subprocess
import time
from collections.abc import AsyncIterator, Collection, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import dns.rdata
import pytest
from one_member import OneMember
from packets import MemoryRecords

from aspen.dns.answer.lookup import DnsSettings, View
from aspen.dns.answer.zone_check import check_signatures
from aspen.dns.client import Server
from aspen.dns.dnssec.records import DS, RRSIG, original_ttl
from aspen.dns.primary.authoring import ZoneAuthor
from aspen.dns.primary.other_servers import ServerAnswer
from aspen.dns.primary.security import ZoneSecurity
from aspen.dns.primary.signing import Drafts, KeyStore
from aspen.dns.primary.signing_duties import KeyRollovers, SignatureRenewal
from aspen.dns.primary.signing_proposer import SigningProposer
from aspen.dns.text.presentation import type_name
from aspen.dns.wire.message import A
from aspen.dns.wire.name import name_from_text, name_to_text
from aspen.dns.wire.rrset import RRset
from aspen.dns.zones.authored_text import SOA_TIMES, NewZone, RecordChange, RecordSet
from aspen.dns.zones.rules import NS, ZoneRecord
from aspen.dns.zones.zone import make_rrset
from aspen.errors import ProposalError, ZoneError
from aspen.identity import ClusterSecrets
from aspen.limits import DNSSEC_CLOCKS_S, DNSSEC_DNSKEY_TTL_S, DNSSEC_REFRESH_S
from aspen.state.commands import Command, Result
from aspen.state.level import CLUSTER_SETTING, LEVEL
from aspen.state.settings import LmdbSettings, SettingPut
from aspen.state.store.environment import Store
from aspen.state.zones.commands import ChangeKind, RecordUpdate
from aspen.state.zones.reader import LmdbZone
from aspen.tls.certificates import Box

ZONE = "example.com"
APEX = name_from_text(ZONE)
HOUR_S, DAY_S = 3_600, 86_400
COOKIE = "a cookie for signing zones, long enough"
SPREAD_S = sum(SOA_TIMES[:2]) + DNSSEC_CLOCKS_S
"""Until secondaries that miss NOTIFY have a change."""
PUBLISHED_S = SPREAD_S + DNSSEC_DNSKEY_TTL_S
FILE_HEAD = "@ 300 SOA ns1 hostmaster 7 3600 600 86400 300\n@ 300 NS ns1\nns1 300 A 192.0.2.53\n"
_RECORD = re.compile(r"(\S+)(?: (\d+))?(?: (\S+))?(?: (.*))?")
LABELS = ["a", "b", "*", "a.a", "b.a", "a.b", "x.a.b", "*.b", "c.x.a.b", "z"]


class ParentZone:
    """Other servers (`OtherServers`): those of the parent zone with the DS records that each has, and those
    of the zone itself."""

    def __init__(self) -> None:
        self.servers: dict[str, set[bytes]] = {"ns1.parent.": set(), "ns2.parent.": set()}
        self.ttl_s = 86_400
        self.failure = ""
        self.providers: dict[bytes, RRset] = {}
        """The DNSKEY records that name servers of the zone itself have."""
        self.serials: dict[str, int] = {}
        """What secondaries have, by address; others are up to date."""

    async def ask(self, apex: bytes, servers: Sequence[str]) -> list[ServerAnswer]:
        return [
            ServerAnswer(name, make_rrset(DS, self.ttl_s, ds) if ds else None, self.failure)
            for name, ds in self.servers.items()
        ]

    async def keys(self, apex: bytes, names: Collection[bytes]) -> list[ServerAnswer]:
        return [ServerAnswer(name_to_text(name), self.providers.get(name)) for name in names]

    async def has(self, apex: bytes, serial: int, server: Server) -> bool:
        return self.serials.get(server[0], serial) >= serial

    def put(self, *ds: bytes) -> None:
        """Let all servers have these."""
        self.servers = {name: set(ds) for name in self.servers}


class SignedWorld(OneMember):
    """One member, and what a node puts around it. `now_s` is its clock. Records are given as
    `name [TTL] type data [| data]`."""

    def __init__(self, folder: Path, origins: Sequence[bytes] = (), now_s: float | None = None) -> None:
        super().__init__(Store.open(folder, map_bytes=256 * 1_048_576))
        self.folder = folder
        self.settings = LmdbSettings(self.store)
        self.now_s = time.time() if now_s is None else now_s
        self.leader_s = 0.0
        """How far the leader's clock is ahead."""
        self.delay = 0.0
        """Before a command is applied."""
        self.commands: list[Command] = []
        self.keys = KeyStore(self.settings, Box(ClusterSecrets.of([COOKIE])))
        self.drafts = Drafts(self.store, self.keys, lambda: self.now_s)
        self.proposer = SigningProposer(self, self.store, self.drafts)
        self.author = ZoneAuthor(self.proposer, self.zones)
        self.parent = ParentZone()
        self.lead_anew()
        parts = self.proposer, self.zones, self.settings, self.keys, self.rollovers
        self.security = ZoneSecurity(*parts, origins, lambda: self.now_s)
        self.apply(SettingPut(CLUSTER_SETTING, str(LEVEL).encode()))

    def lead_anew(self) -> None:
        """Another node leads, which knows only what is in the state."""
        self.renewal = SignatureRenewal(self.proposer, self.zones, self.drafts)
        self.rollovers = KeyRollovers(self.proposer, self.zones, self.drafts, self.parent)

    def apply(self, *commands: Command) -> Any:
        self.commands += commands
        self.time_ms = int((self.now_s + self.leader_s) * 1_000)
        return super().apply(*commands)

    async def propose(self, command: Command) -> Result:
        if self.delay:
            await asyncio.sleep(self.delay)
        return await super().propose(command)

    async def renew(self, after_s: float = 0, times: int = 1) -> None:
        """What the leader does from time to time."""
        for _ in range(times):
            self.now_s += after_s
            for duty in (self.renewal, self.rollovers):
                with suppress(ProposalError):  # as the housekeeper
                    await duty.run(int(self.now_s * 1_000), 0)

    async def create(self, *records: str, zone: str = ZONE, servers: tuple[str, ...] = ("ns1",)) -> None:
        fields = [_RECORD.findall(line)[0] for line in ("ns1 A 192.0.2.53", *records)]
        sets = tuple(RecordSet(name, rrtype, int(ttl or 300), (data,)) for name, ttl, rrtype, data in fields)
        await self.author.create(NewZone(zone, servers, records=sets))

    async def signed(self, *records: str, zone: str = ZONE) -> Any:
        await self.create(*records, zone=zone)
        status = await self.security.secure(name_from_text(zone))
        assert status.signed
        return status

    async def change(self, *lines: str, zone: str = ZONE) -> Any:
        """Each line is `set`, `add` or `delete`, and a record."""
        changes = []
        for op, record in (line.split(" ", 1) for line in lines):
            name, ttl, rrtype, data = _RECORD.findall(record)[0]
            given = rrtype, data and tuple(data.split(" | ")), ttl and int(ttl)
            changes.append(RecordChange(op, name, *filter(None, given)))
        return await self.author.change(name_from_text(zone), changes)

    async def bring_in(self, file: str, zone: str = ZONE, *, presigned: bool = False) -> Any:
        async def pieces() -> AsyncIterator[bytes]:
            yield file.encode()

        return await self.author.bring_in(name_from_text(zone), pieces(), presigned=presigned)

    async def status(self, zone: str = ZONE) -> Any:
        return await self.security.status(name_from_text(zone))

    async def told(self, after_s: float = 0, times: int = 1) -> str:
        """What the operator hears of the next step when this time has passed."""
        await self.renew(after_s, times)
        return (await self.status()).next

    def zone(self, apex: str = ZONE) -> LmdbZone:
        return self.zones.existing(name_from_text(apex))

    def node(self, name: str, zone: str = ZONE) -> dict[int, RRset]:
        return dict(self.zone(zone).node(name_from_text(name)) or {})

    def served(self, apex: str = ZONE) -> list[ZoneRecord]:
        """All records that a transfer has."""
        return [
            ZoneRecord(owner, rrtype, original_ttl(rdata) if rrtype == RRSIG else rrset.ttl, rdata)
            for owner, node in self.zone(apex).walk_served()
            for rrtype, rrset in node.items()
            for rdata in rrset.rdatas
        ]

    def published(self, rrtype: int) -> set[bytes]:
        return {record.rdata for record in self.served() if record.rrtype == rrtype}

    def view(self, now_s: float | None = None) -> View:
        view = View.build(MemoryRecords(), DnsSettings(), self.zones)
        view.touch.now_s = int(now_s or self.now_s)
        return view

    def verify(self, program: str, *options: str) -> None:
        """Have a program of another maker verify the whole zone, if it is installed."""
        (self.folder / "served").write_text(master_file(self.served()))
        if found(program):
            run(self.folder, program, *options, "served")

    def check(self) -> None:
        """The zone is valid at the world's time, for us and for others."""
        assert not list(filter(None, check_signatures(self.zone(), int(self.now_s), renewed=True)))
        self.verify("ldns-verify-zone", "-t", time.strftime("%Y%m%d%H%M%S", time.gmtime(self.now_s)))
        self.verify("kzonecheck", "-d", "on", "-t", str(int(self.now_s)), "-o", ZONE)
        # It goes by the real time, at which signatures of the last days are valid, too.
        if -60 < time.time() - self.now_s < DNSSEC_REFRESH_S:
            self.verify("dnssec-verify", "-z", "-o", ZONE)


@pytest.fixture
def world(tmp_path):
    world = SignedWorld(tmp_path / "store")
    yield world
    world.store.close()


class Copy:
    """A secondary that follows by IXFR (RFC 1995 §4): nothing may be removed that isn't there."""

    def __init__(self, world: SignedWorld) -> None:
        self._world, self._serial, self._records = world, world.zone().serial, set(world.served())

    def follow(self) -> None:
        for step in self._world.zone().differences(self._serial) or ():
            assert self._records >= set(step.removed)
            self._records -= set(step.removed)
            assert self._records.isdisjoint(step.added)
            self._records |= set(step.added)
        self._serial = self._world.zone().serial
        assert self._records == set(self._world.served())


def refused(reason: str | None = None) -> Any:
    return pytest.raises(ZoneError.RuleBroken, match=reason)


def hosts(count: int, ttl_s: int = 300) -> list[str]:
    return [f"h{number} {ttl_s} A 192.0.2.1" for number in range(count)]


def random_changes(rng: random.Random, apex: str) -> tuple[RecordUpdate, ...]:
    """Changes of hosts, wildcards and delegations of a zone, at a few names below each other."""
    changes = []
    for label in rng.sample(LABELS, rng.randint(1, 3)):
        owner = name_from_text(f"{label}.{apex}")
        kind = rng.randrange(6)
        if kind == 0 and "*" not in label:
            changes.append(RecordUpdate(ChangeKind.ADD, owner, NS, 300, name_from_text("ns1." + apex)))
        elif kind < 4:
            address = bytes((192, 0, 2, rng.randrange(4)))
            changes.append(RecordUpdate(ChangeKind.ADD, owner, A, rng.choice((60, 300)), address))
        else:
            changes.append(RecordUpdate(ChangeKind.DELETE_NAME, owner))
    return tuple(changes)


def master_file(records: Sequence[ZoneRecord]) -> str:
    """By dnspython, which knows nothing of how we write."""
    lines = []
    for owner, rrtype, ttl, rdata in records:
        data = dns.rdata.from_wire("IN", rrtype, rdata, 0, len(rdata))
        lines.append(f"{name_to_text(owner)} {ttl} IN {type_name(rrtype)} {data.to_text()}\n")
    return "".join(lines)


def found(program: str) -> str | None:
    return shutil.which(program, path="/usr/local/sbin:/usr/sbin:/usr/local/bin:/usr/bin")


def run(folder: Path, program: str, *arguments: str) -> str:
    """What a program prints, which must succeed. Without the program, the test is skipped."""
    command = [found(program) or pytest.skip(f"{program} is not installed"), *arguments]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, f"{command}\n{done.stdout[-3_000:]}\n{done.stderr[-3_000:]}"
    return done.stdout.strip()
