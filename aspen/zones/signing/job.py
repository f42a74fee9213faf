"""One attempt to sign a whole zone, which continues to be served and changed in the meantime.

1. A read snapshot is signed, and the DNSSEC records of the zone and its large variants are uploaded to the
   cluster in chunks ("staged"). Existing signatures of unchanged RRsets are reused.
2. One `ZoneSign` command activates the staged records. It also carries the signatures for the names that have
   changed since the snapshot, and those of small variants.

Only the second step can conflict with another change. This node's changes wait for it, but it races with
those of other nodes. Its duration therefore depends on what has changed, and not on the size of the zone.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable, Iterator
from dataclasses import dataclass
from itertools import islice
from typing import Final, NamedTuple

import msgspec

from aspen.base import limits
from aspen.base.tasks import Pace
from aspen.dns.dnssec.records import GENERATED_TYPES, NSEC3
from aspen.dns.dnssec.rollover import ZoneKeys, foreign_key_records
from aspen.dns.dnssec.signer import PreviousRecords, ZoneSigner, sign_zone
from aspen.dns.zones.entry_checks import DNSSEC_TYPES, SIGNED
from aspen.dns.zones.zone import Node
from aspen.errors import CommandTooLarge, ZoneError, with_advice
from aspen.operations.zone_types import ZoneProgress
from aspen.state.ports import Proposer
from aspen.state.store.environment import TableStore, Txn
from aspen.state.zones.change import ZoneChange
from aspen.state.zones.commands import (
    LayerChanges,
    StagedContent,
    VariantAction,
    VariantChanges,
    ZoneActivate,
    ZoneResult,
    ZoneSign,
    ZoneStatus,
)
from aspen.state.zones.content import Content, changed_names, walk_content
from aspen.state.zones.reader import LmdbZone
from aspen.state.zones.serving import advance_serial, diff_nodes, put_serial
from aspen.state.zones.tables import (
    VariantDifference,
    VariantInfo,
    ZoneDifference,
    ZoneInfo,
    ZoneTables,
    next_serial,
)
from aspen.state.zones.variant_reader import VariantZone
from aspen.zones.draft.conflicts import CONFLICT, ZoneLocks, is_conflict, repeat_after_conflicts
from aspen.zones.draft.staging import Upload
from aspen.zones.draft.submit import propose_change
from aspen.zones.signing.incremental import ChangeSigner, dnssec_difference
from aspen.zones.signing.progress import RunningJobs
from aspen.zones.signing.variants import (
    Nodes,
    VariantSigner,
    dnssec_chunk_type,
    fits_in_command,
    layer_changes,
)

# Signing a whole zone takes this many names at a time, and looks for other work after this long.
_DNSSEC_SIGN_NAMES: Final = 4
_DNSSEC_SIGN_SLICE_MS: Final = 0.35

# Chunks are small because concurrent writes have to wait while a chunk is applied.
_CHUNK_RECORDS: Final = limits.ZONE_STAGE_RECORDS // 4
_FORBIDDEN_AT_APEX: Final = DNSSEC_TYPES | GENERATED_TYPES
_NO_VIEW: Final = ""

# When a whole zone is signed, the signatures of this many variants are uploaded early even if they would fit
# in the command, provided that each has more than this many names.
_VARIANT_EARLY_STAGES: Final = 4
VARIANT_EARLY_STAGE_NAMES: Final = 200


class Import(NamedTuple):
    """An import that replaces the records of a signed zone."""

    change: ZoneChange
    command: ZoneActivate
    content: Upload


class _Outdated(Exception):
    """The zone has changed in a way that makes the staged signatures useless."""


@dataclass(eq=False)
class SigningJob:
    """Use it in `async with`, which abandons whatever has been staged but not activated."""

    proposer: Proposer
    store: TableStore
    change_signer: ChangeSigner
    locks: ZoneLocks
    jobs: RunningJobs
    apex: bytes
    snapshot: Txn
    """The read transaction that holds the records to sign."""
    keys: ZoneKeys
    nsec3param: bytes
    sealed_keys: bytes = b""
    """The encrypted keys to store with the signatures, or empty if they are already stored."""
    imported: Import | None = None

    def __post_init__(self) -> None:
        self._tables = ZoneTables(self.store, self.snapshot)
        self._zone = zone_info(self._tables, self.apex)
        self._content_id = self._zone.content_id
        if self.imported is not None:
            self._content_id = staged_content_id(self._tables, self.imported.content.staged)
        self._uploads: dict[str, Upload] = {}
        """The uploaded DNSSEC records, by view."""
        self._progress = ZoneProgress("signing", total=self._record_count())

    async def __aenter__(self) -> SigningJob:
        return self

    async def __aexit__(self, exc_type: object, error: BaseException | None, trace: object) -> None:
        for upload in self._uploads.values():
            await upload.abandon(error)

    async def run(self, previous: PreviousRecords | None) -> ZoneResult:
        """Sign the zone. A conflict means that it has changed too much, and needs a newer snapshot."""
        with self.jobs.report(self.apex, self._progress):
            return await self._sign_and_activate(previous)

    async def _sign_and_activate(self, previous: PreviousRecords | None) -> ZoneResult:
        nodes = sign_zone(self.apex, self._unsigned_nodes(), self._signer(self.snapshot), previous)
        await self._stage(_NO_VIEW, self._counting_links(nodes))
        for view, chain in self._chains_to_stage(await asyncio.to_thread(self._sign_variants)):
            await self._stage(view, iter(chain.items()))
        try:
            result = await repeat_after_conflicts(self._activate)
        except _Outdated, CommandTooLarge:
            return CONFLICT
        if result.status is ZoneStatus.DONE:
            self._uploads.clear()  # The command has used them up.
        return result

    def staged_zone(self, txn: Txn) -> LmdbZone:
        """Return a reader that has the staged DNSSEC records instead of the zone's own."""
        tables = ZoneTables(self.store, txn)
        zone = zone_info(tables, self.apex, self._zone.zone_id)
        ids = {view: staged_content_id(tables, upload.staged) for view, upload in self._uploads.items()}
        variants = tuple(
            VariantInfo(variant.view, variant.content_id, ids.get(variant.view, 0))
            for variant in zone.variants
        )
        info = msgspec.structs.replace(zone, signatures_id=ids[_NO_VIEW], presigned=None, variants=variants)
        return LmdbZone(self.store, txn, self.apex, info)

    # --- signing the snapshot -----------------------------------------------------------------

    def _signer(self, txn: Txn) -> ZoneSigner:
        """Return a signer that preserves the key records of other DNS providers (multi-signer)."""
        foreign_keys: Node = {}
        if not self.sealed_keys:
            apex_dnssec = LmdbZone(self.store, txn, self.apex, self._zone).dnssec_node(self.apex)
            foreign_keys = foreign_key_records(self.apex, apex_dnssec, self.keys)
        return self.change_signer.signer(self.apex, self.keys, foreign_keys, self.nsec3param)

    def _record_count(self) -> int:
        stage = None if self.imported is None else self._tables.stage(self.imported.content.staged.stage_id)
        return (stage or self._tables.counters(self._zone.zone_id)).records

    def _counting_links(self, nodes: Iterator[tuple[bytes, Node]]) -> Iterator[tuple[bytes, Node]]:
        """Report the NSEC3 chain as a phase of its own. It follows the names, and has a link for each."""
        progress = self._progress
        for count, (owner, node) in enumerate(nodes):
            if NSEC3 in node:
                if progress.phase != "linking":
                    progress.phase = "linking"
                    progress.done = 0
                    progress.total = count
                progress.done += 1
            yield owner, node

    def _unsigned_nodes(self) -> Iterator[tuple[bytes, Node]]:
        for relative, node in walk_content(self.snapshot, self._tables.rrsets, self._content_id):
            forbidden_types = DNSSEC_TYPES if relative else _FORBIDDEN_AT_APEX
            if not forbidden_types.isdisjoint(node):
                raise ZoneError.RuleBroken(
                    with_advice(
                        "the zone has records from another signer (RRSIG, DNSKEY, CDS, …)",
                        ": import it again with --drop-dnssec",
                    ),
                    rule=SIGNED,
                )
            self._progress.done += sum(len(rrset.rdatas) for rrset in node.values())
            yield relative + self.apex, node

    def _sign_variants(self) -> dict[str, Nodes]:
        """Return all DNSSEC records of each variant in the snapshot."""
        zone = LmdbZone(self.store, self.snapshot, self.apex, self._zone)
        content = self._tables.content(self._content_id, self.apex)
        with self.store.read() as txn:
            signer = VariantSigner(
                self.staged_zone(txn), content, changed=(), dnssec={}, signer=self._signer(self.snapshot)
            )
            return {variant.view: signer.new_chain(_own_records(zone, variant)) for variant in zone.variants}

    def _chains_to_stage(self, chains: dict[str, Nodes]) -> Iterator[tuple[str, Nodes]]:
        """Yield the chains that don't fit in the activating command, or would make it slow to build.

        The cluster has few stages, so only the longest chains are staged for the sake of speed, and only
        while most stages are free.
        """
        views = sorted(chains, key=lambda view: len(chains[view]))
        longest = views[-_VARIANT_EARLY_STAGES:]
        inline: list[Nodes] = []
        for view in views:
            chain = chains[view]
            is_slow = view in longest and len(chain) > VARIANT_EARLY_STAGE_NAMES
            if (is_slow and self._are_most_stages_free()) or not fits_in_command(*inline, chain):
                yield view, chain
            else:
                inline.append(chain)

    def _are_most_stages_free(self) -> bool:
        with self.store.read() as txn:
            return len(ZoneTables(self.store, txn).stages()) < limits.ZONE_STAGES // 2

    async def _stage(self, view: str, nodes: Iterator[tuple[bytes, Node]]) -> None:
        earlier = list(self._uploads.values())
        if self.imported is not None:
            earlier.append(self.imported.content)
        pace = Pace(slice_ms=_DNSSEC_SIGN_SLICE_MS)
        chunk_type = dnssec_chunk_type(self.nsec3param)
        upload = Upload(self.proposer, self.apex, pace, chunk_records=_CHUNK_RECORDS, chunk_type=chunk_type)
        self._uploads[view] = upload
        async for owner, node in paced(nodes, pace, keep_alive=earlier):
            await upload.add_node(owner, node)
        await upload.flush()

    # --- activating ---------------------------------------------------------------------------

    async def _activate(self) -> ZoneResult:
        async with self.locks.exclusive(self.apex):
            result = await propose_change(self.proposer, await asyncio.to_thread(self._build_change))
        if is_conflict(result) and result.status is ZoneStatus.PREREQUISITE:
            raise _Outdated  # The imported records themselves were derived from an earlier version.
        return result

    def _build_change(self) -> ZoneChange:
        """Build the change that activates the staged signatures and signs the changes since the snapshot."""
        apex = self.apex
        zone_id = self._zone.zone_id
        with self.store.read() as txn:
            tables = ZoneTables(self.store, txn)
            if self._is_outdated(zone_info(tables, apex, zone_id)):
                raise _Outdated
            serial = tables.counters(zone_id).serial
            content = tables.content(self._content_id, apex)
            changed: Iterable[bytes] = ()
            if self.imported is None:
                changed = self._changed_owners(txn, _NO_VIEW, self._content_id)
                put_serial(content, next_serial(serial))
            else:
                staged_content_id(tables, self.imported.content.staged)  # Raises if the import has expired.
                advance_serial(content, serial)
            # This diff holds the new SOA. The empty relative name stands for the apex.
            removed, added = diff_nodes(apex, {b"": content.stored(apex)}, {b"": content.get(apex)})
            zone = self.staged_zone(txn)
            since_snapshot = _ChangesSinceSnapshot(content, self._tables.content(self._content_id, apex))
            dnssec_removed, dnssec_added, variant_signer = dnssec_difference(
                zone, since_snapshot, changed, self._signer(txn)
            )
            chains = {
                variant.view: self._variant_chain(txn, zone, variant, variant_signer)
                for variant in zone.variants
            }
        variants = tuple(
            VariantChanges(view, zone_id, VariantAction.RESIGN, chain=chains[view])
            for view in sorted(chains, key=lambda view: len(chains[view].nodes))
        )
        signatures = self._uploads[_NO_VIEW].staged
        command = ZoneSign(
            apex,
            zone_id,
            serial,
            signatures,
            removed + dnssec_removed,
            added + dnssec_added,
            self.sealed_keys,
        )
        if self.imported is None:
            return ZoneChange(command, variants=variants)
        command = msgspec.structs.replace(
            command, content=self.imported.content.staged, settings=self.imported.command.settings
        )
        return self.imported.change._replace(command=command, variants=variants)

    def _is_outdated(self, current: ZoneInfo) -> bool:
        zone = self._zone
        if current.signatures_id != zone.signatures_id:
            return True
        if self.imported is None and current.content_id != zone.content_id:
            return True  # An import has replaced the records.
        if not self.sealed_keys and self.change_signer.keys.of(zone.zone_id) is not self.keys:
            return True  # A key rollover has changed the keys.
        staged = {variant.content_id for variant in zone.variants if variant.view in self._uploads}
        return not staged <= {variant.content_id for variant in current.variants}

    def _variant_chain(
        self, txn: Txn, zone: LmdbZone, variant: VariantInfo, signer: VariantSigner
    ) -> LayerChanges:
        upload = self._uploads.get(variant.view)
        if upload is None:
            return layer_changes(signer.new_chain(_own_records(zone, variant)))
        now = ZoneTables(self.store, txn).content(variant.content_id, self.apex)
        records = _ChangesSinceSnapshot(now, self._tables.content(variant.content_id, self.apex))
        changed = self._changed_owners(txn, variant.view, variant.content_id)
        return layer_changes(signer.repair_chain(variant.view, records, changed), upload.staged)

    def _changed_owners(self, txn: Txn, view: str, content_id: int) -> set[bytes]:
        """Return the names at which the zone or one variant has changed since the snapshot."""
        zone_id = self._zone.zone_id
        journal = ZoneTables(self.store, txn).differences(zone_id, self._tables.counters(zone_id).serial)
        if journal is None:  # The journal doesn't go back far enough, so compare all records.
            changed = changed_names(self.snapshot, txn, self._tables.rrsets, content_id)
            return {relative + self.apex for relative in changed}
        differences: Iterable[ZoneDifference | VariantDifference] = journal
        if view:
            differences = (part for diff in journal for part in diff.variants if part.view == view)
        return {record.owner for diff in differences for record in (*diff.removed, *diff.added)}


class _ChangesSinceSnapshot:
    """Presents the changes since the signed snapshot as an `aspen.dns.dnssec.resign.ChangedZone`."""

    def __init__(self, now: Content, snapshot: Content) -> None:
        self.apex = now.apex
        self.get = now.get
        self.stored = snapshot.stored
        self._contents = now, snapshot

    def below(self, owner: bytes) -> Iterable[bytes]:
        return (name for content in self._contents for name in content.below(owner))


def _own_records(zone: LmdbZone, variant: VariantInfo) -> Nodes:
    return dict(VariantZone(zone, variant.view).own.walk())


def zone_info(tables: ZoneTables, apex: bytes, zone_id: int = 0) -> ZoneInfo:
    """Return the zone's metadata. If `zone_id` is given, the zone must still have this ID."""
    info = tables.info(apex)
    if info is None or (zone_id and info.zone_id != zone_id):
        raise ZoneError.NotFound("the zone was deleted during the operation")
    return info


def staged_content_id(tables: ZoneTables, staged: StagedContent) -> int:
    """Return the content ID under which the records of a stage are stored."""
    stage = tables.stage(staged.stage_id)
    if stage is None:
        raise ZoneError.ImportLost("the import was abandoned: start it again")
    return stage.content_id


async def paced[T](results: Iterator[T], pace: Pace, keep_alive: Iterable[Upload]) -> AsyncIterator[T]:
    """Iterate over a slow computation, regularly yielding to the event loop and keeping stages alive."""
    while True:
        with pace:
            batch = list(islice(results, _DNSSEC_SIGN_NAMES))
        await pace.throttle()
        for upload in keep_alive:
            await upload.keep_alive()
        if not batch:
            return
        for result in batch:
            yield result
