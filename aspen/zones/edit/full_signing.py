"""Signs whole zones, when signing is switched on and when an import replaces a signed zone; and verifies
those that another server has signed.

The DNSSEC records are staged chunk by chunk, as an import is, while the zone is served and changed as before.
One command then makes them current, together with those for the names that have changed meanwhile. Signatures
of unchanged RRsets are kept.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable, Iterator
from contextlib import ExitStack
from itertools import islice
from typing import Final, NamedTuple, TypeVar

import msgspec

from aspen import limits
from aspen.base.tasks import Pace
from aspen.dns.dnssec.records import DNSKEY, GENERATED_TYPES
from aspen.dns.dnssec.rollover import PolicyChange, ZoneKeys, others_records
from aspen.dns.dnssec.signer import Before, sign_zone
from aspen.dns.dnssec.verify import Fault, ZoneVerifier
from aspen.dns.wire.rrset import RRset
from aspen.dns.zones.entry_checks import SIGNED, SIGNED_TYPES, ZONEMD
from aspen.dns.zones.import_checks import Remark
from aspen.dns.zones.zone import Node, ZoneSettings
from aspen.errors import CommandTooLarge, Overloaded, ZoneError
from aspen.state.ports import Proposer
from aspen.state.settings import LmdbSettings
from aspen.state.store.environment import TableStore, Txn
from aspen.state.zones.commands import (
    ChangeKind,
    RecordUpdate,
    StagedContent,
    ZoneActivate,
    ZoneEdit,
    ZonePresigned,
    ZoneResult,
    ZoneSign,
    ZoneStatus,
    ZoneUpdate,
)
from aspen.state.zones.content import Content, changed_names, content_prefix, read_node, walk_content
from aspen.state.zones.reader import LmdbZone
from aspen.state.zones.serving import advance_serial, difference_of, put_serial
from aspen.state.zones.tables import Presigned, ZoneInfo, ZoneTables, next_serial
from aspen.zones.edit.proposing import DERIVED, Terms, propose_zone, wait_until_all_can_sign
from aspen.zones.edit.signed_changes import Drafts, dnssec_difference
from aspen.zones.edit.staging import Stage

_CHUNK_RECORDS: Final = limits.ZONE_STAGE_RECORDS // 8  # whoever writes meanwhile waits until one is applied
_NOT_AT_APEX: Final = SIGNED_TYPES | GENERATED_TYPES
_T = TypeVar("_T")
PRESIGNED: Final = "presigned"
"""The rule that a change of such a zone breaks, and a zone that isn't signed as it should be."""
SIGNED_ELSEWHERE: Final = ZoneResult(
    ZoneStatus.REFUSED,
    rule=PRESIGNED,
    reason="another server signs this zone: change it there, and import it again with --presigned",
    rcode=5,
)


class _Work(NamedTuple):
    apex: bytes
    zone: ZoneInfo
    """As it was found."""
    then: Txn
    """The transaction that reads the records to sign."""
    keys: ZoneKeys
    sealed_keys: bytes = b""
    """The encrypted keys to store with the signatures; empty if they are stored already."""
    imported: ZoneActivate | None = None
    """The import that replaces the records, if there is one."""


class WholeZones:
    def __init__(self, proposer: Proposer, store: TableStore, drafts: Drafts) -> None:
        self._proposer = proposer
        self._store = store
        self._drafts = drafts

    async def sign(self, apex: bytes, wanted: PolicyChange) -> ZoneResult:
        """Sign a zone that Aspen doesn't sign yet. Raises `ZoneError` or `ProposalError`."""
        known: Before | None = None
        with ExitStack() as moments:
            zone = self._info(moments.enter_context(self._store.read()), apex)
            asked = zone.zone_id, wanted, int(self._drafts.now_s())
            keys = self._drafts.keys.to_begin_with(*asked)
            if zone.presigned is not None:
                there = self._published(apex, moments.enter_context(self._store.read()), zone, keys)
                keys = self._drafts.keys.to_begin_with(*asked, there.ttl)
            sealed_keys = self._drafts.keys.sealed(zone.zone_id, keys.ring)
            for _ in range(limits.DNSSEC_TRIES):
                then = moments.enter_context(self._store.read())
                found = self._info(then, apex, zone.zone_id)
                if found.signatures_id and found.presigned is None:
                    numbers = ZoneTables(self._store, then).numbers(found.zone_id)
                    return ZoneResult(ZoneStatus.DONE, numbers.serial)
                work = _Work(apex, found, then, keys, sealed_keys)
                stage = await self._stage(work, found.content_id, known)
                result = await self._use(work, stage.staged)
                if result is None:
                    # More has changed meanwhile than one command holds: once again, with less to sign.
                    now = moments.enter_context(self._store.read())
                    dnssec = now, self._staged_id(now, stage.staged)
                    known = self._before(apex, (then, found.content_id), dnssec)
                if result is None or result.status is not ZoneStatus.DONE:
                    await stage.abandon()
                if result is not None:
                    return result
        raise Overloaded("this zone changes faster than it can be signed: try again")

    async def replace(self, apex: bytes, command: ZoneActivate, terms: Terms) -> ZoneResult | ZoneActivate:
        """Carry out an import into a signed zone. If the zone was changed meanwhile, returns the command that
        is to be tried next."""
        with self._store.read() as then:
            zone = self._info(then, apex)
            if not zone.signatures_id:
                return command
            work = _Work(apex, zone, then, self._drafts.keys.of(zone.zone_id), imported=command)
            imported = Stage(self._proposer, apex, Pace(), StagedContent(command.stage_id, command.chunks))
            known = self._before(apex, (then, zone.content_id), (then, zone.signatures_id))
            stage = await self._stage(work, self._staged_id(then, imported.staged), known, imported)
            command = msgspec.structs.replace(command, chunks=imported.staged.chunks)
            result = await self._use(work._replace(imported=command), stage.staged, terms)
        if result is None or result.status is not ZoneStatus.DONE:
            await stage.abandon()
        return result or command

    def _published(self, apex: bytes, txn: Txn, zone: ZoneInfo, keys: ZoneKeys) -> RRset:
        """The DNSKEY records of a zone that another server signed. Raises `ZoneError.RuleBroken` if these
        aren't its keys."""
        there = Content(txn, self._store.tables["rrsets"], zone.signatures_id, apex).get(apex)[DNSKEY]
        if not {key.dnskey for key in keys.published} <= set(there.rdatas):
            raise ZoneError.RuleBroken(
                "another server signs this zone. Import its keys first (`aspen zone dnssec-key import`): "
                "validators would refuse others, because the parent zone's DS refers to those",
                rule=PRESIGNED,
            )
        return there

    def _info(self, txn: Txn, apex: bytes, zone_id: int = 0) -> ZoneInfo:
        info = ZoneTables(self._store, txn).info(apex)
        if info is None or (zone_id and info.zone_id != zone_id):
            raise ZoneError.NotFound("the zone was deleted meanwhile")
        return info

    def _staged_id(self, txn: Txn, staged: StagedContent) -> int:
        stage = ZoneTables(self._store, txn).stage(staged.stage_id)
        if stage is None:
            raise ZoneError.ImportLost("the import was abandoned meanwhile: start it again")
        return stage.content_id

    def _before(self, apex: bytes, records: tuple[Txn, int], dnssec: tuple[Txn, int]) -> Before:
        table, end = self._store.tables["rrsets"], -len(apex)

        def before(owner: bytes) -> tuple[Node, Node]:
            nodes = (read_node(txn, table, content_prefix(of), owner[:end]) for txn, of in (records, dnssec))
            return next(nodes) or {}, next(nodes) or {}

        return before

    async def _stage(self, work: _Work, content_id: int, before: Before | None, *waiting: Stage) -> Stage:
        """Sign a content, and stage the DNSSEC records. The `waiting` stages are kept meanwhile."""
        apex, others = work.apex, self._others(work, work.then, work.zone)
        signer = self._drafts.signer(apex, work.keys, others)
        nodes = sign_zone(apex, self._unsigned_nodes(apex, work.then, content_id), signer, before)
        pace = Pace()
        async with Stage(self._proposer, apex, pace, chunk_records=_CHUNK_RECORDS) as stage:
            async for owner, node in _paced(nodes, pace, waiting):
                await stage.add_node(owner, node)
            await stage.flush()
        return stage

    def _others(self, work: _Work, txn: Txn, zone: ZoneInfo) -> Node:
        """What other providers have published in a zone that Aspen signs already."""
        if work.imported is None:
            return {}
        signatures = Content(txn, self._store.tables["rrsets"], zone.signatures_id, work.apex)
        return others_records(work.apex, signatures.get(work.apex), work.keys)

    def _unsigned_nodes(self, apex: bytes, txn: Txn, content_id: int) -> Iterator[tuple[bytes, Node]]:
        for relative, node in walk_content(txn, self._store.tables["rrsets"], content_id):
            if not (SIGNED_TYPES if relative else _NOT_AT_APEX).isdisjoint(node):
                raise ZoneError.RuleBroken(
                    "the zone has records of another signer (RRSIG, DNSKEY, CDS, …): import it again with "
                    "--drop-dnssec",
                    rule=SIGNED,
                )
            yield relative + apex, node

    async def _use(self, work: _Work, staged: StagedContent, terms: Terms = DERIVED) -> ZoneResult | None:
        """Serve the zone with what was staged for it; None if that can't be done any more."""
        for _ in range(limits.DNSSEC_TRIES):
            command = await asyncio.to_thread(self._finished, work, staged)
            if command is None:
                return None
            try:
                result = await propose_zone(self._proposer, command, terms)
            except CommandTooLarge:
                return None
            if result.status is not ZoneStatus.CONFLICT:
                return result
        return None

    def _finished(self, work: _Work, staged: StagedContent) -> ZoneSign | None:
        """The command that puts to use what was staged, with what has changed since."""
        apex, zone, activate = work.apex, work.zone, work.imported
        with self._store.read() as txn:
            tables = ZoneTables(self._store, txn)
            now = self._info(txn, apex, zone.zone_id)
            if now.signatures_id != zone.signatures_id:
                return None
            if activate is None and now.content_id != zone.content_id:
                return None  # an import came first
            if activate is not None and self._drafts.keys.of(zone.zone_id) is not work.keys:
                return None  # the key is being exchanged
            numbers = tables.numbers(zone.zone_id)
            chain = tables.content(self._staged_id(txn, staged), apex)
            changed: Iterable[bytes] = ()
            if activate is None:
                content = tables.content(now.content_id, apex)
                signed = Content(work.then, tables.rrsets, now.content_id, apex)
                changed = self._changed(work, txn)
                put_serial(content, next_serial(numbers.serial))
                imported = None
            else:
                imported = StagedContent(activate.stage_id, activate.chunks)
                content = signed = tables.content(self._staged_id(txn, imported), apex)
                advance_serial(content, numbers.serial)
            signer = self._drafts.signer(apex, work.keys, self._others(work, txn, now))
            removed, added = difference_of(apex, {b"": content.stored(apex)}, {b"": content.get(apex)})
            old, new = dnssec_difference(_Since(content, signed), chain, changed, signer)
        removed, added, sealed = removed + old, added + new, work.sealed_keys
        settings = None if activate is None else activate.settings
        return ZoneSign(
            apex, zone.zone_id, numbers.serial, staged, removed, added, sealed, imported, settings
        )

    def _changed(self, work: _Work, now: Txn) -> set[bytes]:
        """The names whose records have changed since."""
        apex, zone, then = work.apex, work.zone, work.then
        serial = ZoneTables(self._store, then).numbers(zone.zone_id).serial
        differences = ZoneTables(self._store, now).differences(zone.zone_id, serial)
        if differences is None:  # more than are kept
            table = self._store.tables["rrsets"]
            return {relative + apex for relative in changed_names(then, now, table, zone.content_id)}
        return {record.owner for each in differences for record in (*each.removed, *each.added)}

    # --- zones that another server has signed -------------------------------------------------

    async def serve_presigned(self, command: ZonePresigned, terms: Terms) -> ZoneResult:
        """Verify the records of an import, then make them the content of the zone. Raises `ZoneError` or
        `ProposalError`."""
        await wait_until_all_can_sign(LmdbSettings(self._store))
        staged = [command.content, command.signatures, *([command.nsec3] if command.nsec3 else [])]
        pace, faults = Pace(), list[Fault]()
        stages = [Stage(self._proposer, command.apex, pace, each) for each in staged]
        with self._store.read() as txn:
            content_id, signatures_id, nsec3_id = (*(self._staged_id(txn, each) for each in staged), 0)[:3]
            presigned = Presigned(0, nsec3_id, command.nsec3param)
            info = ZoneInfo(0, content_id, ZoneSettings(), signatures_id, presigned)
            verifier = ZoneVerifier(LmdbZone(self._store, txn, command.apex, info), int(self._drafts.now_s()))
            async for fault in _paced(verifier.faults(), pace, stages):
                if fault:
                    faults.append(fault)
                if len(faults) == limits.MASTER_MISTAKES:
                    break
        if faults:
            mistakes = [Remark(0, str(fault), PRESIGNED) for fault in faults]
            raise ZoneError.RuleBroken(mistakes[0].reason, rule=PRESIGNED, mistakes=mistakes)
        verified = msgspec.structs.replace(
            command,
            content=stages[0].staged,
            signatures=stages[1].staged,
            nsec3=stages[2].staged if command.nsec3 else None,
            expires_s=verifier.expires_s,
        )
        return await propose_zone(self._proposer, verified, terms)


class _Since:
    """A zone as it is now, beside what it was when it was signed (`signer.ChangedZone`)."""

    def __init__(self, now: Content, then: Content) -> None:
        self.apex = now.apex
        self.get = now.get
        self.stored = then.stored
        self._contents = now, then

    def below(self, owner: bytes) -> Iterable[bytes]:
        return {name for content in self._contents for name in content.below(owner)}


async def _paced(results: Iterator[_T], pace: Pace, waiting: Iterable[Stage]) -> AsyncIterator[_T]:
    """The results of long work on staged contents, with pauses for requests."""
    while True:
        with pace:
            batch = list(islice(results, limits.DNSSEC_SIGN_NAMES))
        await pace.rest()
        for stage in waiting:
            await stage.keep()
        if not batch:
            return
        for result in batch:
            yield result


def without_digest(store: TableStore, command: ZoneUpdate | ZoneEdit) -> ZoneUpdate | ZoneEdit:
    """The command, which also removes the zone's digest (ZONEMD, RFC 8976), if it has one: secondaries would
    refuse the changed zone."""
    with store.read() as txn:
        tables = ZoneTables(store, txn)
        zone = tables.info(command.apex)
        if zone is None or ZONEMD not in tables.content(zone.content_id, command.apex).get(command.apex):
            return command
    removal = RecordUpdate(ChangeKind.DELETE_RRSET, command.apex, ZONEMD)
    return msgspec.structs.replace(command, changes=(*command.changes, removal))
