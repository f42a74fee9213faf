"""Signs entire zones, and verifies presigned zones.

A whole zone is signed when DNSSEC is enabled for it, when it switches to another denial chain, and when an
import replaces a signed zone. This can take a long time, so it works on a read snapshot while the zone
continues to be served and changed:

1. The snapshot is signed, and the DNSSEC records are uploaded to the cluster in chunks ("staged"). Existing
   signatures of unchanged RRsets are reused.
2. One `ZoneSign` command activates the staged records. It also carries the signatures for the names that have
   changed since the snapshot.

If too many names have changed to fit in that command, the process repeats with a newer snapshot.

A switch between NSEC and NSEC3 needs no waiting for caches. Each version of the zone has one complete chain,
the keys stay the same, and all of their algorithms support both kinds.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable, Iterator
from contextlib import AsyncExitStack, ExitStack
from itertools import islice
from typing import Final, NamedTuple, TypeVar

import msgspec

from aspen import limits
from aspen.base.tasks import Pace
from aspen.dns.dnssec.records import DNSKEY, GENERATED_TYPES
from aspen.dns.dnssec.rollover import PolicyChange, ZoneKeys, foreign_key_records
from aspen.dns.dnssec.signer import PreviousRecords, ZoneSigner, sign_zone
from aspen.dns.dnssec.verify import Fault, ZoneVerifier
from aspen.dns.wire.message import Rcode
from aspen.dns.wire.rrset import RRset
from aspen.dns.zones.entry_checks import DNSSEC_TYPES, SIGNED, ZONEMD
from aspen.dns.zones.import_checks import ImportRemark
from aspen.dns.zones.zone import Node, ZoneSettings
from aspen.errors import CommandTooLarge, Message, Overloaded, ZoneError, with_advice
from aspen.state.level import LEVELS
from aspen.state.ports import Proposer
from aspen.state.store.environment import TableStore, Txn
from aspen.state.zones.advice import WITH_PRESIGNED
from aspen.state.zones.change import ZoneChange
from aspen.state.zones.commands import (
    ChangeKind,
    LayerChanges,
    RecordUpdate,
    StagedContent,
    VariantAction,
    VariantChanges,
    ZoneActivate,
    ZoneEdit,
    ZonePresigned,
    ZoneResult,
    ZoneSign,
    ZoneStatus,
    ZoneUpdate,
)
from aspen.state.zones.content import Content, changed_names, walk_content
from aspen.state.zones.reader import LmdbZone, LmdbZones
from aspen.state.zones.serving import advance_serial, diff_nodes, put_serial
from aspen.state.zones.tables import Presigned, ZoneInfo, ZoneTables, next_serial
from aspen.state.zones.variant_reader import VariantZone
from aspen.zones.signing.denial import choose_nsec3param
from aspen.zones.signing.incremental import ChangeSigner, dnssec_difference
from aspen.zones.signing.variants import Nodes, dnssec_chunk_type, fits_in_command, layer_changes
from aspen.zones.transaction.downgrade import propose_change
from aspen.zones.transaction.staging import Stage, stage_nodes

# Chunks are small because concurrent writes have to wait while a chunk is applied.
_CHUNK_RECORDS: Final = limits.ZONE_STAGE_RECORDS // 8
_FORBIDDEN_AT_APEX: Final = DNSSEC_TYPES | GENERATED_TYPES
_T = TypeVar("_T")
PRESIGNED: Final = "presigned"
"""The rule reported for a change to a presigned zone, and for invalid signatures in a presigned import."""
PRESIGNED_READ_ONLY: Final = ZoneResult(
    ZoneStatus.REFUSED,
    rule=PRESIGNED,
    reason="another server signs this zone: change it there, and import it again" + WITH_PRESIGNED,
    rcode=Rcode.REFUSED.value,
)


class _SigningJob(NamedTuple):
    """The inputs of one attempt to sign a zone."""

    apex: bytes
    zone: ZoneInfo
    """The zone's metadata in the snapshot."""
    snapshot: Txn
    """The read transaction that holds the records to sign."""
    keys: ZoneKeys
    nsec3param: bytes
    sealed_keys: bytes = b""
    """The encrypted keys to store with the signatures, or empty if they are already stored."""
    imported: ZoneActivate | None = None
    """The import that replaces the records, if there is one."""


class FullZoneSigner:
    """Runs the DNSSEC operations that cover a whole zone."""

    def __init__(self, proposer: Proposer, zones: LmdbZones, change_signer: ChangeSigner) -> None:
        self._proposer = proposer
        self._zones = zones
        self._store = zones.store
        self._change_signer = change_signer

    async def sign(self, apex: bytes, policy: PolicyChange) -> ZoneResult:
        """Sign a zone, unless Aspen signs it with the requested chain.

        Raises `ZoneError` or `ProposalError`.
        """
        previous: PreviousRecords | None = None
        with ExitStack() as transactions:
            zone = self._zone_info(transactions.enter_context(self._store.read()), apex)
            now_s = int(self._change_signer.now_s())
            keys = self._change_signer.keys.initial_keys(zone.zone_id, policy, now_s)
            if zone.presigned is not None:
                dnskeys = self._published_dnskeys(
                    apex, transactions.enter_context(self._store.read()), zone, keys
                )
                keys = self._change_signer.keys.initial_keys(zone.zone_id, policy, now_s, dnskeys.ttl)
            sealed_keys = self._change_signer.keys.sealed(zone.zone_id, keys.ring)
            for _ in range(limits.DNSSEC_TRIES):
                snapshot = transactions.enter_context(self._store.read())
                current = self._zone_info(snapshot, apex, zone.zone_id)
                reader = LmdbZone(self._store, snapshot, apex, current)
                nsec3param = await choose_nsec3param(self._proposer, self._zones, apex, policy)
                if not current.signatures_id or current.presigned is not None:
                    job = _SigningJob(apex, current, snapshot, keys, nsec3param, sealed_keys)
                elif nsec3param == reader.nsec3param:
                    return ZoneResult(ZoneStatus.DONE, reader.serial)
                else:
                    keys_in_use = self._change_signer.keys.of(zone.zone_id)
                    job = _SigningJob(apex, current, snapshot, keys_in_use, nsec3param)
                    previous = previous or _previous_records(reader, reader)
                stage = await self._sign_and_stage(job, current.content_id, previous)
                result = await self._activate(job, stage.staged)
                if result is None:
                    # Too much has changed since the snapshot to fit in one command. The next attempt reuses
                    # the signatures just staged, so it is faster.
                    txn = transactions.enter_context(self._store.read())
                    previous = _previous_records(reader, self._with_staged(txn, apex, current, stage.staged))
                if result is None or result.status is not ZoneStatus.DONE:
                    await stage.abandon()
                if result is not None:
                    return result
        raise Overloaded("the zone is changing faster than it can be signed: try again")

    async def replace(
        self, apex: bytes, change: ZoneChange, command: ZoneActivate, imported: Stage
    ) -> ZoneResult | None:
        """Sign and activate an import into a signed zone. Return None if another change interferes."""
        with self._store.read() as snapshot:
            zone = self._zone_info(snapshot, apex)
            if not zone.signatures_id:
                return None
            reader = LmdbZone(self._store, snapshot, apex, zone)
            keys = self._change_signer.keys.of(zone.zone_id)
            job = _SigningJob(apex, zone, snapshot, keys, reader.nsec3param, imported=command)
            previous = _previous_records(reader, reader)
            stage = await self._sign_and_stage(
                job, self._staged_content_id(snapshot, imported.staged), previous, imported
            )
            command = msgspec.structs.replace(command, chunks=imported.staged.chunks)
            result = await self._activate(job._replace(imported=command), stage.staged, change)
        if result is None or result.status is not ZoneStatus.DONE:
            await stage.abandon()
        return result

    def _published_dnskeys(self, apex: bytes, txn: Txn, zone: ZoneInfo, keys: ZoneKeys) -> RRset:
        """Return the DNSKEY RRset of a presigned zone.

        Raises `ZoneError.RuleBroken` if any of `keys` is missing from that RRset.
        """
        dnskeys = Content(txn, self._store.tables["rrsets"], zone.signatures_id, apex).get(apex)[DNSKEY]
        if not {key.dnskey for key in keys.published} <= set(dnskeys.rdatas):
            raise ZoneError.RuleBroken(
                Message(
                    "another server signs this zone. Import its keys first (`aspen zone dnssec-key import`): "
                    "the parent zone's DS records refer to them, so validators would reject any other keys",
                    summary="another server signs this zone. Import its keys first, because the parent "
                    "zone's DS records refer to them",
                ),
                rule=PRESIGNED,
            )
        return dnskeys

    def _zone_info(self, txn: Txn, apex: bytes, zone_id: int = 0) -> ZoneInfo:
        """Return the zone's metadata. If `zone_id` is given, the zone must still have this ID."""
        info = ZoneTables(self._store, txn).info(apex)
        if info is None or (zone_id and info.zone_id != zone_id):
            raise ZoneError.NotFound("the zone was deleted during the operation")
        return info

    def _staged_content_id(self, txn: Txn, staged: StagedContent) -> int:
        """Return the content ID under which the records of a stage are stored."""
        stage = ZoneTables(self._store, txn).stage(staged.stage_id)
        if stage is None:
            raise ZoneError.ImportLost("the import was abandoned: start it again")
        return stage.content_id

    def _with_staged(self, txn: Txn, apex: bytes, zone: ZoneInfo, dnssec: StagedContent) -> LmdbZone:
        """Return a reader for a zone that has the staged DNSSEC records instead of its own."""
        signatures_id = self._staged_content_id(txn, dnssec)
        info = msgspec.structs.replace(zone, signatures_id=signatures_id, presigned=None)
        return LmdbZone(self._store, txn, apex, info)

    def _new_stage(self, job: _SigningJob, pace: Pace) -> Stage:
        chunk_type = dnssec_chunk_type(job.nsec3param)
        return Stage(self._proposer, job.apex, pace, chunk_records=_CHUNK_RECORDS, chunk_type=chunk_type)

    async def _sign_and_stage(
        self, job: _SigningJob, content_id: int, before: PreviousRecords | None, *keep_alive: Stage
    ) -> Stage:
        """Sign the records of `content_id`, and stage the resulting DNSSEC records.

        The stages in `keep_alive` are prevented from expiring in the meantime.
        """
        apex = job.apex
        signer = self._signer(job, job.snapshot)
        nodes = sign_zone(apex, self._unsigned_nodes(apex, job.snapshot, content_id), signer, before)
        pace = Pace()
        async with self._new_stage(job, pace) as stage:
            async for owner, node in _paced(nodes, pace, keep_alive):
                await stage.add_node(owner, node)
            await stage.flush()
        return stage

    def _signer(self, job: _SigningJob, txn: Txn) -> ZoneSigner:
        """Return a signer that preserves the key records of other DNS providers (multi-signer)."""
        foreign_keys: Node = {}
        if not job.sealed_keys:
            apex_dnssec = LmdbZone(self._store, txn, job.apex, job.zone).dnssec_node(job.apex)
            foreign_keys = foreign_key_records(job.apex, apex_dnssec, job.keys)
        return self._change_signer.signer(job.apex, job.keys, foreign_keys, job.nsec3param)

    def _unsigned_nodes(self, apex: bytes, txn: Txn, content_id: int) -> Iterator[tuple[bytes, Node]]:
        for relative, node in walk_content(txn, self._store.tables["rrsets"], content_id):
            forbidden_types = DNSSEC_TYPES if relative else _FORBIDDEN_AT_APEX
            if not forbidden_types.isdisjoint(node):
                raise ZoneError.RuleBroken(
                    with_advice(
                        "the zone has records from another signer (RRSIG, DNSKEY, CDS, …)",
                        ": import it again with --drop-dnssec",
                    ),
                    rule=SIGNED,
                )
            yield relative + apex, node

    async def _activate(
        self, job: _SigningJob, staged: StagedContent, change: ZoneChange | None = None
    ) -> ZoneResult | None:
        """Activate the staged signatures. Return None if the zone has changed too much to use them.

        `change` is that of the import, if there is one.
        """
        for _ in range(limits.DNSSEC_TRIES):
            built = await asyncio.to_thread(self._build_command, job, staged)
            if built is None:
                return None
            command, chains = built
            try:
                result = await self._propose_with_variants(
                    job, command, chains, change or ZoneChange(command)
                )
            except CommandTooLarge:
                return None
            if result.status is not ZoneStatus.CONFLICT:
                return result
        return None

    async def _propose_with_variants(
        self, job: _SigningJob, command: ZoneSign, chains: dict[str, Nodes], change: ZoneChange
    ) -> ZoneResult:
        """Propose a command with the new DNSSEC records of the variants. Stage those that don't fit in it."""
        variants: list[VariantChanges] = []
        inline: list[Nodes] = []
        async with AsyncExitStack() as stack:
            for view in sorted(chains, key=lambda view: len(chains[view])):
                chain = chains[view]
                if fits_in_command(*inline, chain):
                    inline.append(chain)
                    changes = layer_changes(chain)
                else:
                    stage = self._new_stage(job, Pace())
                    stack.push_async_callback(stage.abandon)
                    await stage_nodes(stage, chain.items())
                    changes = LayerChanges(staged=stage.staged)
                variants.append(VariantChanges(view, command.zone_id, VariantAction.RESIGN, chain=changes))
            signed = change._replace(command=command, variants=tuple(variants))
            result = await propose_change(self._proposer, signed)
            if result.status is ZoneStatus.DONE:
                stack.pop_all()  # The command has used the stages up.
            return result

    def _build_command(
        self, job: _SigningJob, staged: StagedContent
    ) -> tuple[ZoneSign, dict[str, Nodes]] | None:
        """Build the command that activates the staged signatures and signs the changes since the snapshot.

        Also return all DNSSEC records of each variant. Return None if the staged signatures are obsolete.
        """
        apex = job.apex
        zone = job.zone
        activate = job.imported
        with self._store.read() as txn:
            tables = ZoneTables(self._store, txn)
            current = self._zone_info(txn, apex, zone.zone_id)
            if current.signatures_id != zone.signatures_id:
                return None
            if activate is None and current.content_id != zone.content_id:
                return None  # An import has replaced the records.
            if not job.sealed_keys and self._change_signer.keys.of(zone.zone_id) is not job.keys:
                return None  # A key rollover has changed the keys.
            numbers = tables.counters(zone.zone_id)
            reader = self._with_staged(txn, apex, current, staged)
            changed: Iterable[bytes] = ()
            if activate is None:
                content = tables.content(current.content_id, apex)
                signed_content = Content(job.snapshot, tables.rrsets, current.content_id, apex)
                changed = self._changed_owners(job, txn)
                put_serial(content, next_serial(numbers.serial))
                imported = None
            else:
                imported = StagedContent(activate.stage_id, activate.chunks)
                content = tables.content(self._staged_content_id(txn, imported), apex)
                signed_content = content
                advance_serial(content, numbers.serial)
            signer = self._signer(job, txn)
            # This diff holds the new SOA. The empty relative name stands for the apex.
            removed, added = diff_nodes(apex, {b"": content.stored(apex)}, {b"": content.get(apex)})
            dnssec_removed, dnssec_added, variant_signer = dnssec_difference(
                reader, _ChangesSinceSnapshot(content, signed_content), changed, signer
            )
            chains = {
                variant.view: variant_signer.new_chain(dict(VariantZone(reader, variant.view).own.walk()))
                for variant in current.variants
            }
        removed += dnssec_removed
        added += dnssec_added
        settings = None if activate is None else activate.settings
        command = ZoneSign(
            apex, zone.zone_id, numbers.serial, staged, removed, added, job.sealed_keys, imported, settings
        )
        return command, chains

    def _changed_owners(self, job: _SigningJob, current_txn: Txn) -> set[bytes]:
        """Return the names whose records have changed between the snapshot and `current_txn`."""
        apex = job.apex
        zone = job.zone
        snapshot = job.snapshot
        serial = ZoneTables(self._store, snapshot).counters(zone.zone_id).serial
        differences = ZoneTables(self._store, current_txn).differences(zone.zone_id, serial)
        if differences is None:  # The journal doesn't go back far enough, so compare all records.
            table = self._store.tables["rrsets"]
            return {
                relative + apex for relative in changed_names(snapshot, current_txn, table, zone.content_id)
            }
        return {record.owner for diff in differences for record in (*diff.removed, *diff.added)}

    # --- presigned zones ----------------------------------------------------------------------

    async def serve_presigned(self, command: ZonePresigned, change: ZoneChange) -> ZoneResult:
        """Verify a presigned import and activate it. Raises `ZoneError` or `ProposalError`."""
        await self._proposer.require_level(LEVELS[ZonePresigned], "can sign")
        staged = [command.content, command.signatures]
        if command.nsec3:
            staged.append(command.nsec3)
        pace = Pace()
        faults: list[Fault] = []
        stages = [Stage(self._proposer, command.apex, pace, content) for content in staged]
        with self._store.read() as txn:
            content_id = self._staged_content_id(txn, command.content)
            signatures_id = self._staged_content_id(txn, command.signatures)
            nsec3_id = self._staged_content_id(txn, command.nsec3) if command.nsec3 else 0
            # Describe the staged records as a temporary zone, so that the verifier can read them.
            presigned = Presigned(expires_s=0, nsec3_id=nsec3_id, nsec3param=command.nsec3param)
            no_zone_id = 0
            info = ZoneInfo(no_zone_id, content_id, ZoneSettings(), signatures_id, presigned)
            verifier = ZoneVerifier(
                LmdbZone(self._store, txn, command.apex, info), int(self._change_signer.now_s())
            )
            async for fault in _paced(verifier.faults(), pace, stages):
                if fault:
                    faults.append(fault)
                if len(faults) == limits.ZONE_FILE_ERRORS:
                    break
        if faults:
            mistakes = [ImportRemark(line=0, reason=str(fault), rule=PRESIGNED) for fault in faults]
            raise ZoneError.RuleBroken(mistakes[0].reason, rule=PRESIGNED, mistakes=mistakes)
        verified = msgspec.structs.replace(
            command,
            content=stages[0].staged,
            signatures=stages[1].staged,
            nsec3=stages[2].staged if command.nsec3 else None,
            expires_s=verifier.expires_s,
        )
        return await propose_change(self._proposer, change._replace(command=verified))


class _ChangesSinceSnapshot:
    """Presents a zone's changes since the signed snapshot as an `aspen.dns.dnssec.resign.ChangedZone`."""

    def __init__(self, now: Content, snapshot: Content) -> None:
        self.apex = now.apex
        self.get = now.get
        self.stored = snapshot.stored
        self._contents = now, snapshot

    def below(self, owner: bytes) -> Iterable[bytes]:
        return (name for content in self._contents for name in content.below(owner))


def _previous_records(records: LmdbZone, dnssec: LmdbZone) -> PreviousRecords:
    """Return a lookup of an owner's earlier records and DNSSEC records, so that signatures can be reused."""
    return lambda owner: (records.node(owner) or {}, dnssec.all_dnssec(owner))


async def _paced(results: Iterator[_T], pace: Pace, keep_alive: Iterable[Stage]) -> AsyncIterator[_T]:
    """Iterate over a slow computation, regularly yielding to the event loop and keeping stages alive."""
    while True:
        with pace:
            batch = list(islice(results, limits.DNSSEC_SIGN_NAMES))
        await pace.throttle()
        for stage in keep_alive:
            await stage.keep_alive()
        if not batch:
            return
        for result in batch:
            yield result


def with_zonemd_removed(store: TableStore, command: ZoneUpdate | ZoneEdit) -> ZoneUpdate | ZoneEdit:
    """Extend the command to delete the zone's ZONEMD record (RFC 8976), if it has one.

    Any change invalidates the digest, and secondaries would then reject the zone.
    """
    with store.read() as txn:
        tables = ZoneTables(store, txn)
        zone = tables.info(command.apex)
        if zone is None or ZONEMD not in tables.content(zone.content_id, command.apex).get(command.apex):
            return command
    removal = RecordUpdate(ChangeKind.DELETE_RRSET, command.apex, ZONEMD)
    return msgspec.structs.replace(command, changes=(*command.changes, removal))
