"""A node's DNSSEC components with a simulated clock, and checks of signed zones by third-party tools."""

import asyncio
import random
import re
import subprocess
import time
from collections.abc import AsyncIterator, Collection, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any
from zlib import crc32

import dns.dnssec
import dns.rdata
import pytest
from msgspec.structs import replace

from aspen.base.limits import DNSSEC_CLOCK_SKEW_S, DNSSEC_DNSKEY_TTL_S, DNSSEC_REFRESH_S
from aspen.dns.answer.origin import compile_origins
from aspen.dns.answer.settings import DnsSettings
from aspen.dns.answer.zone_check import check_signatures, check_zone
from aspen.dns.client import PlainDns
from aspen.dns.dnssec.keys import Role, StoredKey
from aspen.dns.dnssec.records import KEY_TYPES, RRSIG, join_dnssec, original_ttl
from aspen.dns.dnssec.rollover import UNCHANGED, KeyRing, Stage, ZoneKeys
from aspen.dns.dnssec.signer import ZoneSigner, sign_zone
from aspen.dns.text.presentation import type_name
from aspen.dns.wire.message import DS, NS, A
from aspen.dns.wire.name import name_from_text, name_to_text
from aspen.dns.wire.notification import NotifyTarget, parse_target
from aspen.dns.wire.rrset import RRset
from aspen.dns.zones.record_input import DEFAULT_SOA_TIMERS, new_zone_records
from aspen.dns.zones.rules import ZoneRecord
from aspen.dns.zones.variant_name import ZoneName
from aspen.dns.zones.zone import make_rrset
from aspen.errors import ProposalError, ZoneError
from aspen.identity import ClusterSecrets
from aspen.nameserver.origin_keys import OriginKeys
from aspen.node.acme_dns import AcmeRecords
from aspen.node.leader_tasks import find_overdue_work
from aspen.node.zones import check_chains
from aspen.operations.zone_data import NewZone, PolicyChange, RecordChange, RecordSet, ZoneSettings
from aspen.state.commands import Command, Result
from aspen.state.key_encryption import KeyEncryptor
from aspen.state.level import CLUSTER_SETTING, LEVEL
from aspen.state.settings import LmdbSettings, SettingPut
from aspen.state.store.environment import Store
from aspen.state.zones.commands import ChangeKind, RecordUpdate, ZoneConfigure, ZoneCreate
from aspen.zones.dnssec.admin import DnssecAdmin
from aspen.zones.dnssec.chain_status import ChainStatuses, judge
from aspen.zones.dnssec.parent_checks import ServerChecker
from aspen.zones.dnssec.parents import Parents
from aspen.zones.dnssec.server_answers import Nameservers, ServerAnswer
from aspen.zones.edit.commit import ZoneCommitter
from aspen.zones.edit.editor import ZoneEditor
from aspen.zones.primary.handler import PrimaryHandler
from aspen.zones.signing.incremental import ChangeSigner, new_keys
from tests.support.dns.answerer import Answerer
from tests.support.programs import found, program
from tests.support.state.one_member import OneMember

ZONE = "example.com"
APEX = name_from_text(ZONE)
HOUR_S = 3_600
DAY_S = 86_400
COOKIE = "a cookie for signing zones, long enough"
PINNED_NOW_S = 1_800_000_000
SPREAD_S = sum(DEFAULT_SOA_TIMERS[:2]) + DNSSEC_CLOCK_SKEW_S
"""The time until a change has reached secondaries that missed the NOTIFY."""
PUBLISHED_S = SPREAD_S + DNSSEC_DNSKEY_TTL_S
FILE_HEAD = "@ 300 SOA ns1 hostmaster 7 3600 600 86400 300\n@ 300 NS ns1\nns1 300 A 192.0.2.53\n"
_RECORD = re.compile(r"(\S+)(?: (\d+))?(?: (\S+))?(?: (.*))?")
each_denial = pytest.mark.parametrize("denial", ["nsec", "nsec3"])
LABELS = ["a", "b", "*", "a.a", "b.a", "a.b", "x.a.b", "*.b", "c.x.a.b", "z"]


class ParentZone:
    """A fake `ServerChecker`: the parent zone's servers with their DS records, and the zone's own servers."""

    def __init__(self) -> None:
        self.servers: dict[str, set[bytes]] = {"ns1.parent.": set(), "ns2.parent.": set()}
        self.ttl_s = 86_400
        self.failure = ""
        self.is_signed = True
        self.delegation: list[str] = []
        """The servers to which the parent delegates every zone. If there are none, it doesn't tell."""
        self.asked: list[bytes] = []
        self.providers: dict[bytes, RRset] = {}
        """The DNSKEY RRset on each of the zone's own name servers."""
        self.serials: dict[str, int] = {}  # serial by address; unlisted secondaries are up to date

    async def query_parent_ds(self, apex: bytes, servers: Sequence[str]) -> list[ServerAnswer]:
        rrsets = {name: make_rrset(DS, self.ttl_s, ds) if ds else None for name, ds in self.servers.items()}
        self.asked.append(apex)
        return [
            ServerAnswer(name, rrset, self.failure, is_signed=self.is_signed)
            for name, rrset in rrsets.items()
        ]

    async def query_delegation(self, apex: bytes, parent: ServerAnswer) -> Nameservers:
        return {name_from_text(name): [] for name in self.delegation}

    async def query_delegated_names(self, apex: bytes, delegation: Nameservers) -> set[bytes]:
        return set(delegation)

    async def query_delegated_keys(
        self, apex: bytes, delegation: Nameservers, _: ServerAnswer
    ) -> list[ServerAnswer]:
        return await self.query_dnskeys(apex, delegation)

    async def query_dnskeys(self, apex: bytes, names: Collection[bytes]) -> list[ServerAnswer]:
        return [ServerAnswer(name_to_text(name), self.providers.get(name)) for name in names]

    query_dnskeys_at = query_dnskeys

    async def query_serials(self, apex: bytes, target: NotifyTarget, *, is_public: bool) -> list[int]:
        return [self.serials[target.host]] if target.host in self.serials else []

    def put(self, *ds: bytes) -> None:
        """Publish these DS records on all parent servers."""
        self.servers = {name: set(ds) for name in self.servers}


class SignedWorld(OneMember):
    """A single member with a node's DNSSEC components. `now_s` is its clock.

    Records are written as `name [TTL] type data [| data]`.
    """

    def __init__(self, folder: Path, now_s: float | None = None) -> None:
        super().__init__(Store.open(folder, map_bytes=256 * 1_048_576))
        self.folder = folder
        self.parent = ParentZone()
        self.commands = list[Command]()
        self._settings = LmdbSettings(self.store)
        self.now_s = time.time() if now_s is None else now_s
        self.leader_s = 0.0  # how far the leader's clock is ahead
        self.is_clock_settled = True
        self.delay = 0.0  # seconds to wait before applying a command
        self.denial: str | None = None
        """The kind of chain that `secure` asks for, unless its policy names one."""
        self.restart()
        self.apply(SettingPut(CLUSTER_SETTING, str(LEVEL).encode()))

    def pin_renewals(self, monkeypatch: pytest.MonkeyPatch) -> None:
        """Give each signature the lifetime that it would have if the clock now read `PINNED_NOW_S`.

        The lifetime depends on the date and on a hash of the name, so a test would renew other names each
        day. The clock itself can't be pinned in tests whose validators use the real time.
        """
        shift_s = int(self.now_s) - PINNED_NOW_S
        monkeypatch.setattr("aspen.dns.dnssec.signer.crc32", lambda owner: crc32(owner) + shift_s)

    def restart(self, *origins: str, cookies: Sequence[str] = (COOKIE,)) -> None:
        compiled = compile_origins(DnsSettings(origins=origins)) if origins else {}
        self._origins = origins
        self._seal = KeyEncryptor(ClusterSecrets.of(cookies))
        self._made = {name: each.zone for name, each in compiled.items()}
        self._security = self._node()
        self._nodes = [self._security.changes, self._node().changes]
        self._keys = self._nodes[0].signing.keys
        self._editor = ZoneEditor(self._nodes[0])
        self._view = ""
        self._lead(self._security)
        self._online = Answerer(0).context.online
        self._origin_keys = OriginKeys(self._online, self._settings, self._made, self._security.keys_of)

    def _node(self) -> DnssecAdmin:
        changes = ZoneCommitter(self, self.zones, self._seal, lambda: self.now_s)
        return DnssecAdmin(changes, self._made, self.parent, lambda: self.is_clock_settled)

    def use_resolver(self, host: str) -> None:
        """Replace the fake parent with the real queries of a node that has this resolver."""
        self.parent = ServerChecker(PlainDns([(host, 53)]), keys={}, now_s=lambda: self.now_s)
        self.restart()

    def change_leader(self) -> None:
        """Simulate a leader change. The new leader knows only the replicated state."""
        self._lead(self._node())

    def _lead(self, security: DnssecAdmin) -> None:
        self._duties = security.renewal, security.rollovers, security.chains, security.reencryption

    def apply(self, *commands: Command) -> Any:
        self.commands += commands
        self.time_ms = int((self.now_s + self.leader_s) * 1_000)
        return super().apply(*commands)

    async def propose(self, command: Command) -> Result:
        if self.delay:
            await asyncio.sleep(self.delay)
        return await super().propose(command)

    async def submit(self, command: Command, node: int = 0) -> Any:
        """Submit a client's change through node 0 or node 1."""
        return await self._nodes[node].submit(command)

    def signed_step(self, edit: Command) -> Any:
        """Return the signed command that a node would propose for `edit`."""
        return ChangeSigner(self.store, self._keys, lambda: self.now_s).update(edit).command

    async def renew(self, after_s: float = 0, times: int = 1, *, seal: bool = False) -> None:
        """Advance the clock and run the periodic leader tasks.

        Afterwards `unrenewed` and `waiting` count zones, as the metrics do.
        """
        for _ in range(times):
            self.now_s += after_s
            for duty in self._duties[: 4 if seal or self._origins else 3]:
                with suppress(ProposalError):  # the housekeeper ignores these too
                    await duty.run(int(self.now_s * 1_000), 0)
                for backlog in duty.backlogs:
                    await backlog.wait()
        self.unrenewed = self._duties[0].failed
        self.waiting = self._duties[1].waiting

    def chains(self) -> ChainStatuses:
        return ChainStatuses(self.zones)

    def problems(self) -> list[str]:
        """Return the codes of the problems that the health check `dnssec_chain_of_trust` reports."""
        return [problem.code.name for problem in check_chains(self.chains(), self._security.chains.warnings)]

    def overdue(self) -> dict[tuple[str, str], str]:
        """Return the reasons for overdue work, by task and zone."""
        work = find_overdue_work(backlog for duty in self._duties for backlog in duty.backlogs)
        return {(item.task, item.item): item.reason for item in work.items}

    async def create(self, *records: str, zone=ZONE, servers=("ns1",), ns1="192.0.2.53") -> None:
        fields = [_RECORD.findall(line)[0] for line in (f"ns1 A {ns1}", *records)]
        sets = tuple(RecordSet(name, rrtype, int(ttl or 300), (data,)) for name, ttl, rrtype, data in fields)
        await self._editor.create(NewZone(zone, servers, records=sets))

    def create_unchecked(self, zone: NewZone, *more: ZoneRecord) -> None:
        """Create a zone without validation, as an older node or one with a lagging replica might."""
        apex = name_from_text(zone.name)
        self.apply(ZoneCreate(apex, ZoneSettings(), (*new_zone_records(zone, apex, 1), *more)))

    def configure(self, zone: str = ZONE, **settings: Any) -> None:
        self.apply(ZoneConfigure(name_from_text(zone), ZoneSettings(**settings)))

    async def delete(self, zone: str = ZONE) -> None:
        await self._editor.delete(ZoneName(name_from_text(zone), self._view))

    async def signed(self, *records: str, zone: str = ZONE) -> Any:
        await self.create(*records, zone=zone)
        status = await self.secure(zone=zone)
        assert status.signed
        return status

    async def change(self, *lines: str, zone: str = ZONE) -> Any:
        """Apply changes. Each line is `set`, `add` or `delete`, followed by a record."""
        changes = []
        for op, record in (line.split(" ", 1) for line in lines):
            name, ttl, rrtype, data = _RECORD.findall(record)[0]
            given = rrtype, data and tuple(data.split(" | ")), ttl and int(ttl)
            changes.append(RecordChange(op, name, *filter(None, given)))
        return await self._editor.change(ZoneName(name_from_text(zone), self._view), changes)

    async def bring_in(self, file: str, zone: str = ZONE, *, presigned: bool = False) -> Any:
        return await self._editor.import_zone(
            ZoneName(name_from_text(zone), self._view), _once(file.encode()), presigned=presigned
        )

    async def transfer_in(self, records: list[ZoneRecord]) -> Any:
        return await self._editor.transfer(ZoneName(APEX), _once(records), presigned=True)

    async def secure(self, policy: PolicyChange = UNCHANGED, zone: str = ZONE) -> Any:
        policy = replace(policy, denial=policy.denial or self.denial)
        return await self._security.secure(name_from_text(zone), policy)

    async def roll_over(self, role: str = "csk", zone: str = ZONE) -> Any:
        return await self._security.roll_over(name_from_text(zone), Role[role.upper()])

    async def check_parent(self, zone: str = ZONE) -> Any:
        return await self._security.check_parent(name_from_text(zone))

    async def ds_seen(self) -> Any:
        return await self._security.ds_seen(APEX)

    async def key_seen(self) -> Any:
        return await self._security.key_seen(APEX)

    async def unsecure(self, zone: str = ZONE, *, force: bool = False) -> Any:
        return await self._security.unsecure(name_from_text(zone), force=force)

    async def status(self, zone: str = ZONE) -> Any:
        return await self._security.status(name_from_text(zone))

    async def import_keys(self, keys: Sequence[Any]) -> Any:
        return await self._security.import_keys(APEX, keys)

    async def copy_keys_from(self, other: SignedWorld) -> None:
        keys = [StoredKey(k.private_key, k.algorithm, Role[k.role.upper()]) for k in other.export_keys()]
        await self.import_keys(keys)

    def export_keys(self) -> Any:
        return self._security.list_keys(APEX, private=True)

    def replace_keys(self, *roles: str, algorithm: int = 13) -> None:
        """Replace the zone's keys with new ones, as if they came from another server."""
        ring = KeyRing(new_keys([(Role[role.upper()], algorithm) for role in roles], 0))
        self.overwrite_keys(self._keys.sealed(self.zone_id(), ring))

    def overwrite_keys(self, sealed: bytes) -> None:
        self.apply(SettingPut(f"dnssec/key/{self.zone_id()}", sealed))

    def sealed_keys(self) -> list[bytes]:
        return list(self._settings.under("dnssec/key/").values())

    def keys(self, origin: str = "") -> ZoneKeys:
        """Return the keys of the zone, or of `origin` if given."""
        return self._security.keys_of(name_from_text(origin)) if origin else self._keys.of(self.zone_id())

    def worker_key_messages(self) -> tuple[bytes, ...] | None:
        """Reload the origins' keys. Return the messages for UDP workers, or None if nothing changed."""
        before = self._online.zones
        self._origin_keys.reload()
        return None if self._online.zones is before else self._origin_keys.messages

    def under_way(self) -> Any:
        return self.keys().ring.rollovers if self.is_signed() else ()

    def stages(self) -> set[Stage]:
        return {each.stage for each in self.under_way()}

    async def next_step(self, after_s: float = 0, times: int = 1) -> str:
        """Advance the clock and return the next step that the DNSSEC status shows to the operator."""
        await self.renew(after_s, times)
        return (await self.status()).next

    def _zone(self, zone: str = ZONE) -> Any:
        return self.zones.existing(name_from_text(zone))

    def zone_id(self) -> int:
        return self._zone().zone_id

    def serial(self, zone: str = ZONE) -> int:
        return self._zone(zone).serial

    def is_signed(self, zone: str = ZONE) -> bool:
        """Return True if the zone has stored signatures, as opposed to online signing."""
        return bool(self._zone(zone).signatures_id)

    def differences(self, serial: int) -> Any:
        return self._zone().differences(serial)

    def imports(self) -> Any:
        return self.zones.imports(APEX)

    def made(self, *, anew: bool = False) -> dict[bytes, dict[int, RRset]]:
        """Return the stored DNSSEC records by name, or with `anew` those of a full re-signing now."""
        zone = self._zone()
        return self.signed_anew(zone) if anew else stored_dnssec(zone)

    def signed_anew(self, zone: Any) -> dict[bytes, dict[int, RRset]]:
        signer = ZoneSigner(APEX, self.keys(), int(self.now_s), nsec3param=zone.nsec3param)
        return _by_owner(sign_zone(APEX, zone.walk(), signer))

    def node(self, name: str, zone: str = ZONE) -> dict[int, RRset]:
        return dict(self._zone(zone).node(name_from_text(name)) or {})

    def served(self, apex: str = ZONE) -> list[ZoneRecord]:
        """Return all records that a zone transfer would contain."""
        return [
            ZoneRecord(owner, rrtype, original_ttl(rdata) if rrtype == RRSIG else rrset.ttl, rdata)
            for owner, node in self._zone(apex).walk_served()
            for rrtype, rrset in node.items()
            for rdata in rrset.rdatas
        ]

    def published(self, rrtype: int, zone: str = ZONE) -> set[bytes]:
        if rrtype in KEY_TYPES:  # these exist only at the apex, so skip the walk
            return set(self._zone(zone).dnssec_node(name_from_text(zone)).get(rrtype, RRset(0, ())).rdatas)
        return {record.rdata for record in self.served(zone) if record.rrtype == rrtype}

    def server(self, now_s: float | None = None) -> Answerer:
        at_s = self.now_s if now_s is None else now_s
        server = Answerer(at_s, self.zones, online=self._online, origins=self._origins or ("aspen.test",))
        server.primary = PrimaryHandler({}, self._nodes[0], lambda: server.context, time.time)
        return server

    def findings(self, now_s: float) -> list[Any]:
        """Return the findings of a zone check at the time `now_s`."""
        zone = self._zone()
        of_signatures = check_signatures(zone, int(now_s), is_renewed_by_aspen=zone.presigned is None)
        return list(filter(None, (*check_zone(zone), *of_signatures)))

    def verify(self, program: str, *options: str) -> None:
        """Verify the whole zone with a third-party tool, if it is installed."""
        (self.folder / "served").write_text(master_file(self.served()))
        if found(program):
            run(self.folder, program, *options, "served")

    def check(self) -> None:
        """Assert that Aspen and third-party tools find the zone valid at the simulated time."""
        assert not list(
            filter(None, check_signatures(self._zone(), int(self.now_s), is_renewed_by_aspen=True))
        )
        self.verify("ldns-verify-zone", "-t", time.strftime("%Y%m%d%H%M%S", time.gmtime(self.now_s)))
        self.verify("kzonecheck", "-d", "on", "-t", str(int(self.now_s)), "-o", ZONE)
        # dnssec-verify uses the real time, so run it only while the signatures are valid at that time.
        if -60 < time.time() - self.now_s < DNSSEC_REFRESH_S:
            self.verify("dnssec-verify", "-z", "-o", ZONE)


def stored_dnssec(zone: Any) -> dict[bytes, dict[int, RRset]]:
    return _by_owner([*zone.walk_dnssec(), *zone.walk_nsec3()])


def _by_owner(nodes: Any) -> dict[bytes, dict[int, RRset]]:
    joined: dict[bytes, dict[int, RRset]] = {}
    for owner, node in nodes:
        if node:
            joined[owner] = dict(join_dnssec(joined.get(owner, {}), node))
    return joined


async def _once(piece: Any) -> AsyncIterator[Any]:
    yield piece


class ServerProbe:
    """Queries other servers about `zone` as a leader does. The servers and the resolver listen on `port`."""

    def __init__(self, world: SignedWorld, port: int, zone: str) -> None:
        self._servers = ServerChecker(PlainDns([("127.0.0.1", port)]), port, keys={}, now_s=time.time)
        self._apex = name_from_text(zone)
        self.reserve_turn = self._servers.reserve_turn
        self.lacking_challenge = AcmeRecords(world._nodes[0], self._servers).servers_without_record

    async def serials(self, target: str) -> list[int] | None:
        return await self._servers.query_serials(self._apex, parse_target(target), is_public=True)

    async def ds(self, *servers: str) -> list[tuple]:
        """Return each server's name, DS RRset and error message, and whether it answered NXDOMAIN."""
        return [answer[:4] for answer in await self._servers.query_parent_ds(self._apex, servers)]

    async def keys(self, names: Collection[bytes]) -> list[tuple]:
        return [answer[:4] for answer in await self._servers.query_dnskeys(self._apex, names)]


class IxfrSecondary:
    """A secondary that applies IXFR diffs (RFC 1995 §4) and checks that each one applies cleanly."""

    def __init__(self, world: SignedWorld) -> None:
        self._world = world
        self._serial = world.serial()
        self._records = set(world.served())

    def follow(self) -> None:
        for step in self._world.differences(self._serial) or ():
            assert self._records >= set(step.removed)
            self._records -= set(step.removed)
            assert self._records.isdisjoint(step.added)
            self._records |= set(step.added)
        self._serial = self._world.serial()
        assert self._records == set(self._world.served())


def refused(reason: str | None = None) -> Any:
    return pytest.raises(ZoneError.RuleBroken, match=reason)


def chain_state(dnskey: bytes, answers: Sequence[ServerAnswer]) -> str:
    """Return the chain status of a zone with one key, given the answers of its outside parent."""
    return judge(APEX, [dnskey], Parents((), True, ()), answers).state


def ds_for(dnskey: bytes, zone: str = ZONE) -> bytes:
    key = dns.rdata.from_wire("IN", "DNSKEY", dnskey, 0, len(dnskey))
    return dns.dnssec.make_ds(f"{zone}.", key, "SHA256").to_wire()


def hosts(count: int, ttl_s: int = 300) -> list[str]:
    return [f"h{number} {ttl_s} A 192.0.2.1" for number in range(count)]


def random_changes(rng: random.Random, apex: str) -> tuple[RecordUpdate, ...]:
    """Return random changes to hosts, wildcards and delegations at a few nested names."""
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
    """Format records as a zone file with dnspython, independently of Aspen's writer."""
    lines = []
    for owner, rrtype, ttl, rdata in records:
        data = dns.rdata.from_wire("IN", rrtype, rdata, 0, len(rdata))
        lines.append(f"{name_to_text(owner)} {ttl} IN {type_name(rrtype)} {data.to_text()}\n")
    return "".join(lines)


def run(folder: Path, name: str, *arguments: str) -> str:
    """Run a program, assert success and return its output. Skip the test if it is not installed."""
    command = [program(name), *arguments]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, f"{command}\n{done.stdout[-3_000:]}\n{done.stderr[-3_000:]}"
    return done.stdout.strip()
