"""`ZoneDraft`, which describes one attempt to change a zone or a variant.

A caller fills the draft in a `Build` function, and `aspen.zones.edit.commit` passes it through the stages::

    async def build(draft: ZoneDraft) -> None:
        with draft.read() as zone:
            draft.serial = zone.serial
        draft.add_updates(updates)

    await editor.commit(name, build)

If a concurrent change interferes, `build` is called again with a new draft.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass, field
from typing import NamedTuple

from aspen.base.tasks import Pace
from aspen.dns.zones.rules import ZoneRecord
from aspen.dns.zones.variant_name import ZoneName
from aspen.dns.zones.zone import Node
from aspen.dns.zones.zone_file import record_text
from aspen.operations.zone_data import ZoneSettings
from aspen.state.ports import Consistency, Proposer
from aspen.state.zones.change import AliasChanges, ZoneChange
from aspen.state.zones.commands import (
    UNSPECIFIED_TTL,
    AliasLimit,
    AnnotationChanges,
    Author,
    Prerequisite,
    RecordUpdate,
    VariantAction,
    ZoneActivate,
    ZoneChunk,
    ZoneCommand,
    ZoneCreate,
    ZoneEdit,
    ZoneResult,
    ZoneUpdate,
)
from aspen.state.zones.history import RetainedCopy
from aspen.state.zones.reader import LmdbZone, LmdbZones
from aspen.zones.draft.staging import Upload, stage_nodes

PermissionCheck = Callable[[bytes, Iterable[tuple[bytes, str]], str], None]
"""A permission check such as `Caller.require_record_access`. It receives a zone's apex, (name, type) pairs
and a view, and raises an error unless the author may change all of them."""


class RecordEntry(NamedTuple):
    update: RecordUpdate
    source: Callable[[], str] = str
    """Returns the user's text. Only an error message needs it."""


class AliasEntry(NamedTuple):
    owner: bytes
    target: bytes | None = None
    """None deletes the ALIAS."""
    ttl: int = UNSPECIFIED_TTL
    renews_approvals: bool = True
    """If False, an ALIAS that keeps its target may follow no more private zones than before."""
    dormant: tuple[str, ...] = ()
    """The zones for which the ALIAS gets no approval."""
    earlier: tuple[str, ...] | None = None
    """For an undo, the approvals that the ALIAS had. It gets no others, whoever restores it."""


DraftEntry = RecordEntry | AliasEntry


class Reset(NamedTuple):
    """Discards what a variant has for a type, or for the `WHOLE_NAME`."""

    owner: bytes
    rrtype: int


@dataclass(slots=True)
class VariantPlan:
    """The outcome of a change to a variant."""

    action: VariantAction
    nodes: dict[bytes, Node] = field(default_factory=dict)
    """What the variant stores afterwards, including annotations, for the names at which that changes."""
    aliases: AliasChanges = ()
    changed: int = 0
    """See `ZoneResult.changed`."""
    replaced_names: set[bytes] = field(default_factory=set)
    """The names whose whole content the change states, so that it must not uncover an ALIAS of the zone."""
    moves_delegation: bool = False
    """True for the cluster's own change to the delegation of a child zone."""
    edits_source: bool = False
    """True if the author has written the nodes themselves, and expects to read them back."""
    stores_anew: bool = False
    """True if the whole variant is uploaded again, even if nothing in it changes."""


@dataclass(slots=True, eq=False)
class ZoneDraft:
    proposer: Proposer
    zones: LmdbZones
    """The zones of the local replica, as the view in `name` sees them."""
    name: ZoneName
    author: Author | None
    """None for a change that the cluster makes automatically."""
    check_permissions: PermissionCheck | None = None
    """Stages call this for the records that the change affects without naming them."""

    # What changes. A draft has either entries and resets, or a command, or a variant plan.
    entries: list[DraftEntry] = field(default_factory=list)
    resets: list[Reset] = field(default_factory=list)
    command: ZoneCommand | None = None
    """A finished command, such as the creation or deletion of a zone."""
    variant_plan: VariantPlan | None = None

    # What is committed with it. See `ZoneChange`.
    aliases: AliasChanges = ()
    alias_limit: AliasLimit | None = None
    displaced: tuple[ZoneRecord, ...] = ()
    annotations: AnnotationChanges | None = None
    records_delegation: bool = False
    parent_edit: ZoneEdit | None = None
    """The change of the delegation in a signed parent, if `command` creates or deletes the zone."""

    # The versions that the draft is based on. If one of them is outdated, the draft is built again.
    serial: int | None = None
    annotation_revision: int | None = None
    variant_revision: int | None = None

    prerequisites: tuple[Prerequisite, ...] | None = None
    """Set, even if empty, for a dynamic update. Its entries follow the rules of RFC 2136."""
    may_rewrite: bool = False
    """If true, entries that don't fit in one command are applied by importing an edited copy of the zone."""
    is_cancelled: bool = False
    """Set this if there turns out to be nothing to change."""
    derived_count: int = 0
    """The number of records that stages add or remove on their own. They aren't reported as changed."""
    content: Upload | None = None
    """The staged records that `command` activates."""
    undelegated: dict[bytes, Node] = field(default_factory=dict)
    """For an import, the nodes with the cluster's own delegations as they would be without those."""
    restored: RetainedCopy | None = None
    """The deleted zone that `command` restores."""
    _uploads: list[Upload] = field(default_factory=list)
    _has_caught_up: bool = False

    @property
    def apex(self) -> bytes:
        return self.name.apex

    @property
    def is_edit(self) -> bool:
        """True if the draft consists of entries, and isn't a dynamic update."""
        return self.command is None and self.variant_plan is None and self.prerequisites is None

    @property
    def record_entries(self) -> list[RecordEntry]:
        return [entry for entry in self.entries if isinstance(entry, RecordEntry)]

    def read(self) -> LmdbZone:
        """Return the zone without the draft's changes. Raises `ZoneError.NotFound`."""
        return self.zones.existing(self.apex)

    async def catch_up(self) -> None:
        """Wait until the replica has every change that was committed before this draft was started."""
        if not self._has_caught_up:
            await self.proposer.barrier(Consistency.CONSISTENT)
            self._has_caught_up = True

    def add_updates(self, updates: Iterable[RecordUpdate]) -> None:
        self.entries += map(RecordEntry, updates)

    async def upload(
        self, nodes: Iterable[tuple[bytes, Node]], chunk_type: type[ZoneChunk] = ZoneChunk
    ) -> Upload:
        """Stage records for this attempt. They are discarded unless it succeeds."""
        upload = Upload(self.proposer, self.apex, Pace(), chunk_type=chunk_type)
        self._uploads.append(upload)
        await stage_nodes(upload, nodes)
        return upload

    async def discard_uploads(self, error: BaseException | None = None) -> None:
        while self._uploads:
            await self._uploads.pop().abandon(error)

    def activate(
        self, content: Upload, settings: ZoneSettings | None = None, *, replace: bool = True
    ) -> None:
        """Make staged records the content of the zone."""
        self.content = content
        self.command = ZoneActivate(content.staged.stage_id, content.staged.chunks, settings, replace)

    def activate_copy(self, content: Upload, serial: int, annotation_revision: int) -> None:
        """Activate an edited copy of the zone, provided that the zone hasn't changed since it was read."""
        self.activate(content)
        self.serial = serial
        self.annotations = AnnotationChanges((), annotation_revision) if annotation_revision else None

    def source_at(self, index: int) -> str:
        """Return the text of the record that `ZoneResult.at` refers to, or an empty string."""
        if isinstance(self.command, ZoneCreate):
            records = self.command.records
            return record_text(records[index]) if 0 <= index < len(records) else ""
        entries = self.record_entries
        return entries[index].source() if 0 <= index < len(entries) else ""

    def to_edit(self) -> ZoneEdit:
        return ZoneEdit(self.apex, tuple([entry.update for entry in self.record_entries]))

    def to_change(self) -> ZoneChange:
        command = self.command or self.to_edit()
        if self.prerequisites is not None and isinstance(command, ZoneEdit):
            command = ZoneUpdate(self.apex, self.prerequisites, command.changes)
        return ZoneChange(
            command,
            self.author,
            self.serial,
            self.aliases,
            self.displaced,
            self.annotations,
            alias_limit=self.alias_limit,
            records_delegation=self.records_delegation,
        )


Build = Callable[[ZoneDraft], Awaitable[None]]
"""Fills a draft from the current state of its zone. It may raise `ZoneError` or `Refused`."""
Commit = Callable[[ZoneName, Build], Awaitable[ZoneResult]]
"""`ZoneCommitter.commit`, for the tasks of features that are themselves stages."""
