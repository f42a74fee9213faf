"""The commands that change zones, and their results.

- **Records** are changed by `ZoneUpdate` for dynamic updates (RFC 2136), and by `ZoneEdit` for operators.
  Both are atomic.
- **An import** is uploaded as a series of `ZoneChunk` commands, which *stage* the records: they are stored
  but not yet served. `ZoneActivate` then makes them the zone's *content*, which is its complete set of
  records. `ZoneCollect` later deletes the old content in batches.
- **Secondary zones** are created and promoted by `ZoneSetPrimaries`. Only `ZoneRefresh` changes their
  records. `ZoneConfirm` shortens their lifetime, and `ZoneCatalogMember` manages them for a catalog.
- **Signed zones** are changed by `ZoneSignedDiff` and `ZoneSign`, which include the signatures. Any other
  command that would change a signed zone's records fails with `CONFLICT`.
- **Presigned zones** are signed by another server. `ZonePresigned` replaces such a zone as a whole, and
  `ZoneSignedDiff` applies that server's incremental changes.
- **The history** gets an entry for each command that is wrapped in a `ZoneAttributed`. `ZoneRestore` restores
  a deleted zone, and `ZoneTrimHistory` removes old entries.
- **Layers** hold data beside a zone's records: annotations, such as comments, and the variants for views.
  They are changed by `ZoneLayers`, which wraps a change or a chunk.

Old logs have `ZoneStage` in place of `ZoneChunk`, and a strict `ZoneUpdate` in place of `ZoneEdit`.

All names are in lower-cased wire format, and RDATA is uncompressed.
"""

from __future__ import annotations

from enum import IntEnum, StrEnum
from typing import Final

import msgspec

from aspen.base.limits import format
from aspen.dns.wire.rrset import RRset
from aspen.dns.zones.rules import ZoneRecord
from aspen.dns.zones.zone import Node
from aspen.operations.zone_data import ChangeChannel, ZoneSettings
from aspen.state.settings import SettingDelete, SettingPut

STAGE_ID_BYTES: Final = 16
_FIELD_BYTES: Final = 4
"""The encoding of a command needs about this many bytes for a number, or for the length of a field."""
UNSPECIFIED_TTL: Final = -1
"""Marks an `ADD` in a `ZoneEdit` that specifies no TTL. An existing RRset keeps its TTL, and a new RRset gets
the zone's default."""


class PrerequisiteKind(IntEnum):
    """The prerequisites of a dynamic update (RFC 2136 §2.4)."""

    RRSET_EXISTS = 1
    RRSET_IS = 2
    """The RRset has exactly these RDATAs ("value dependent"). TTLs are ignored."""
    RRSET_ABSENT = 3
    NAME_IN_USE = 4
    """The name has at least one record. An empty non-terminal is not in use."""
    NAME_NOT_IN_USE = 5


class Prerequisite(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    kind: PrerequisiteKind
    owner: bytes
    rrtype: int = 0
    rdatas: tuple[bytes, ...] = ()
    """Used only for `RRSET_IS`."""


class ChangeKind(IntEnum):
    """The operations of a dynamic update (RFC 2136 §2.5)."""

    ADD = 1
    DELETE_RRSET = 2
    DELETE_NAME = 3
    """Delete all RRsets of the name. At the apex, SOA and NS are kept."""
    DELETE_RECORD = 4


class RecordUpdate(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    kind: ChangeKind
    owner: bytes
    rrtype: int = 0
    ttl: int = 0
    """Used only for `ADD`. It becomes the TTL of the whole RRset (RFC 2181 §5.2)."""
    rdata: bytes = b""


class ZoneCreate(msgspec.Struct, frozen=True, tag=40, array_like=True, forbid_unknown_fields=True):
    """Create a zone with these records, which must include SOA and NS."""

    apex: bytes
    settings: ZoneSettings
    records: tuple[ZoneRecord, ...]


class ZoneConfigure(msgspec.Struct, frozen=True, tag=41, array_like=True, forbid_unknown_fields=True):
    apex: bytes
    settings: ZoneSettings


class ZoneReconfigure(msgspec.Struct, frozen=True, tag=77, array_like=True, forbid_unknown_fields=True):
    """Like `ZoneConfigure`, but fail with `PREREQUISITE` unless the zone has the `expected` settings."""

    apex: bytes
    settings: ZoneSettings
    expected: ZoneSettings


class ZoneDelete(msgspec.Struct, frozen=True, tag=42, array_like=True, forbid_unknown_fields=True):
    """Delete a zone. Its child zones are not affected."""

    apex: bytes


class ZoneUpdate(msgspec.Struct, frozen=True, tag=43, array_like=True, forbid_unknown_fields=True):
    """Atomically change the records of one zone, provided that all prerequisites are met."""

    apex: bytes
    prerequisites: tuple[Prerequisite, ...] = ()
    changes: tuple[RecordUpdate, ...] = ()
    strict: bool = False
    """If true, invalid changes are rejected, and TTLs have narrower limits.

    By default, some invalid changes are silently ignored, as RFC 2136 §3.4.2 requires. Examples are adding
    data next to a CNAME and deleting the last NS record. Only old logs have commands in strict mode.
    """


class ZoneStage(msgspec.Struct, frozen=True, tag=44, array_like=True, forbid_unknown_fields=True):
    """The predecessor of `ZoneChunk`. It requires all records of an RRset to have the same TTL."""

    stage_id: bytes
    apex: bytes
    sequence: int
    records: tuple[ZoneRecord, ...]


class ZoneActivate(msgspec.Struct, frozen=True, tag=45, array_like=True, forbid_unknown_fields=True):
    """Make a staged import the content of the zone."""

    stage_id: bytes
    chunks: int
    """The number of chunks that were sent. The command fails if a different number has been staged."""
    settings: ZoneSettings | None = None
    """None keeps the current settings, or uses the defaults for a new zone."""
    replace: bool = True
    """Whether an existing zone may be replaced."""


class ZoneAbandon(msgspec.Struct, frozen=True, tag=46, array_like=True, forbid_unknown_fields=True):
    """Cancel an import, and discard the records that it has staged."""

    stage_id: bytes


class ZoneCollect(msgspec.Struct, frozen=True, tag=47, array_like=True, forbid_unknown_fields=True):
    """Expire abandoned imports, and delete up to `names` names from contents that are no longer used."""

    names: int = format.ZONE_COLLECT_NAMES


class ZoneEdit(msgspec.Struct, frozen=True, tag=48, array_like=True, forbid_unknown_fields=True):
    """Atomically change the records of one zone for an operator. Any broken rule rejects the whole edit."""

    apex: bytes
    changes: tuple[RecordUpdate, ...]


class ZoneChunk(msgspec.Struct, frozen=True, tag=49, array_like=True, forbid_unknown_fields=True):
    """Stage one chunk of an import. Chunks are numbered from 0, and aren't served until `ZoneActivate`.

    If records of one RRset have different TTLs, the RRset gets the lowest (RFC 2181 §5.2).
    """

    stage_id: bytes
    apex: bytes
    sequence: int
    records: tuple[ZoneRecord, ...]


class ZoneNsec3Chunk(ZoneChunk, frozen=True, tag=83, array_like=True, forbid_unknown_fields=True):
    """A chunk of DNSSEC records that have an NSEC3 chain. The first chunk determines the kind of a stage.

    Once `ZoneSign` has activated the stage, the zone's diffs and variants carry NSEC3 records like any other
    DNSSEC records. `aspen.state.zones.content` describes how they are stored.
    """


class ZoneSignedDiff(msgspec.Struct, frozen=True, tag=50, array_like=True, forbid_unknown_fields=True):
    """Apply a diff of records and signatures to a signed zone, as in an IXFR (RFC 1995 §4)."""

    apex: bytes
    zone_id: int
    serial: int
    """The serial that the diff is based on. The command fails if the zone has a different serial."""
    removed: tuple[ZoneRecord, ...]
    added: tuple[ZoneRecord, ...]
    keys: bytes = b""
    """The encrypted private keys that sign the zone from now on, or empty to keep the current keys."""
    child: ZoneCreate | ZoneActivate | ZoneDelete | None = None
    """A command for a child zone, which is applied atomically with this diff to its parent.

    If it is set, the result of the whole command is the child command's result.
    """


class StagedContent(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A reference to an uploaded import: its ID and the number of chunks that were sent."""

    stage_id: bytes
    chunks: int


class ZoneSign(msgspec.Struct, frozen=True, tag=51, array_like=True, forbid_unknown_fields=True):
    """Activate signatures that were staged with `ZoneChunk`, then apply a diff as `ZoneSignedDiff` does."""

    apex: bytes
    zone_id: int
    serial: int
    signatures: StagedContent
    removed: tuple[ZoneRecord, ...]
    added: tuple[ZoneRecord, ...]
    keys: bytes = b""
    """See `ZoneSignedDiff.keys`."""
    content: StagedContent | None = None
    """A staged import that replaces the zone's records."""
    settings: ZoneSettings | None = None


class ZonePresigned(msgspec.Struct, frozen=True, tag=53, array_like=True, forbid_unknown_fields=True):
    """Activate a zone that another server has signed. Its records and signatures must have been staged."""

    apex: bytes
    content: StagedContent
    signatures: StagedContent
    expires_s: int = 0
    """When the earliest signature expires."""
    nsec3: StagedContent | None = None
    """The NSEC3 records with their signatures."""
    nsec3param: bytes = b""
    """The RDATA of the NSEC3PARAM record. Set it together with `nsec3`."""
    settings: ZoneSettings | None = None
    """See `ZoneActivate.settings`."""
    replace: bool = True
    """See `ZoneActivate.replace`."""


class ZoneUnsign(msgspec.Struct, frozen=True, tag=52, array_like=True, forbid_unknown_fields=True):
    """Remove a zone's signatures."""

    apex: bytes
    serial: int = 0
    """If not 0, the command fails unless the zone has this serial."""


class StagedZone(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The staged contents of a full zone transfer."""

    records: StagedContent
    signatures: StagedContent | None = None
    """The DNSSEC records, or None for an unsigned zone."""
    nsec3: StagedContent | None = None
    nsec3param: bytes = b""
    """See `ZonePresigned.nsec3param`."""
    expires_s: int = 0
    """When the earliest signature expires."""


class ZoneSetPrimaries(msgspec.Struct, frozen=True, tag=56, array_like=True, forbid_unknown_fields=True):
    """Create a secondary zone from a transfer, or change the primaries of an existing secondary zone.

    Without `content`, only the primaries change. An empty list promotes the zone to a primary zone.
    """

    apex: bytes
    primaries: tuple[str, ...]
    """Each primary has the same format as a NOTIFY target: an address, optionally followed by `#KEY`."""
    content: StagedZone | None = None
    replace: bool = False
    """Whether an existing primary zone may be replaced."""


class ZoneAddSecondary(msgspec.Struct, frozen=True, tag=75, array_like=True, forbid_unknown_fields=True):
    """Create a secondary zone that hasn't been transferred yet. It is expired until the first refresh."""

    apex: bytes
    primaries: tuple[str, ...]
    settings: ZoneSettings
    records: tuple[ZoneRecord, ...]
    """The placeholder SOA and NS records. The SOA's RETRY is the interval between attempts to transfer."""


class ZoneRefresh(msgspec.Struct, frozen=True, tag=57, array_like=True, forbid_unknown_fields=True):
    """Record a successful refresh of a secondary zone (RFC 1034 §4.3.5).

    It carries a full `content` for an AXFR, a diff for an IXFR, or neither if the zone was up to date.
    """

    apex: bytes
    zone_id: int
    serial: int
    """The zone's serial when the refresh began. The command fails if the serial has changed since."""
    notify_count: int
    """The number of NOTIFY messages that had been recorded when the refresh began."""
    content: StagedZone | None = None
    removed: tuple[ZoneRecord, ...] = ()
    added: tuple[ZoneRecord, ...] = ()


class ZoneSecondaryStatus(msgspec.Struct, frozen=True, tag=58, array_like=True, forbid_unknown_fields=True):
    """Update the status of a secondary zone: a NOTIFY was received, a refresh failed, or the zone expired."""

    apex: bytes
    zone_id: int
    notified: bool = False
    """A primary has sent NOTIFY."""
    expired: bool = False
    """The zone has expired, and isn't served until the next `ZoneRefresh`."""
    error: str = ""
    """Why the last refresh failed."""


class ZoneConfirm(msgspec.Struct, frozen=True, tag=78, array_like=True, forbid_unknown_fields=True):
    """Record a successful refresh, after which the zone expires earlier than its SOA says (RFC 7314 §4).

    The first four fields are those of `ZoneRefresh`.
    """

    apex: bytes
    zone_id: int
    serial: int
    notify_count: int
    expire_s: int
    """The time until the zone expires. It is capped at the SOA's EXPIRE."""


class ZoneRestore(msgspec.Struct, frozen=True, tag=81, array_like=True, forbid_unknown_fields=True):
    """Restore a deleted zone with its ID, serial, records, signatures, keys, settings and primaries."""

    apex: bytes
    number: int
    """The number of the history entry that records the deletion."""


class ZoneTrimHistory(msgspec.Struct, frozen=True, tag=82, array_like=True, forbid_unknown_fields=True):
    """Remove the oldest part of a zone's history."""

    apex: bytes
    entries_before: int
    """Entries with a lower number are removed."""
    copies_before: int
    """Entries with a lower number lose their `RetainedCopy`, the snapshot of the zone before that entry."""


class Author(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    who: str
    """Who made the change: an IP address, or a description such as "token NAME", "admin token",
    "this machine", "key NAME" or "this process"."""
    way: ChangeChannel
    """The interface through which the change was made."""


_RecordCommand = ZoneUpdate | ZoneEdit | ZoneSignedDiff | ZoneRefresh
_WholeZoneCommand = (
    ZoneCreate | ZoneDelete | ZoneActivate | ZoneSign | ZonePresigned | ZoneSetPrimaries | ZoneRestore
)
AttributableCommand = _RecordCommand | _WholeZoneCommand | ZoneAddSecondary


class ZoneAttributed(msgspec.Struct, frozen=True, tag=80, array_like=True, forbid_unknown_fields=True):
    """Apply a command and its ALIAS changes atomically, and record them in the zone's history.

    A wrapped `ZoneEdit` may be larger than a bare one: it has the same size limit as a `ZoneSignedDiff`.
    """

    command: AttributableCommand
    author: Author
    serial: int | None = None
    """If set, the command fails with `PREREQUISITE` unless the zone has this serial."""
    aliases: tuple[SettingPut | SettingDelete, ...] = ()
    displaced: tuple[ZoneRecord, ...] = ()
    """The address records that a new ALIAS will overwrite. The history entry lists them as removed."""


class AnnotationChanges(msgspec.Struct, frozen=True, tag=1, array_like=True, forbid_unknown_fields=True):
    """Changes to the layer of annotations (see `aspen.dns.zones.annotation`). They don't raise the serial."""

    records: tuple[ZoneRecord, ...]
    """Each record replaces an annotation, or deletes it if its data is empty."""
    revision: int = 0
    """The command fails with `PREREQUISITE` unless the annotations of the zone have this revision. An import
    has no concurrent writers, so a chunk has no such precondition."""
    replaces: bytes = b""
    """The `fingerprint` of the annotations that `records` replace. If it is given and still matches, any
    revision is accepted, so that concurrent changes to different RRsets don't conflict."""


class LayerNode(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """All RRsets that a layer stores for one name."""

    owner: bytes
    rrsets: tuple[tuple[int, int, tuple[bytes, ...]], ...] = ()
    """The type, TTL and RDATAs of each RRset. If there are none, the name is removed from the layer."""

    @classmethod
    def of(cls, owner: bytes, node: Node) -> LayerNode:
        return cls(owner, tuple((rrtype, ttl, rdatas) for rrtype, (ttl, rdatas) in sorted(node.items())))

    def node(self) -> Node:
        return {rrtype: RRset(ttl, rdatas) for rrtype, ttl, rdatas in self.rrsets}

    @property
    def size(self) -> int:
        """The approximate encoded size, in bytes."""
        rdatas = (rdata for _, _, rdatas in self.rrsets for rdata in rdatas)
        rdata_bytes = sum(len(rdata) + _FIELD_BYTES for rdata in rdatas)
        return len(self.owner) + rdata_bytes + 3 * _FIELD_BYTES * (1 + len(self.rrsets))


class LayerChanges(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """Changes to one content of a variant."""

    nodes: tuple[LayerNode, ...] = ()
    staged: StagedContent | None = None
    """An import that replaces the whole content, before `nodes` are applied."""


class VariantAction(IntEnum):
    RESIGN = 0
    """Only the variant's DNSSEC records change, because the zone's do."""
    EDIT = 1
    IMPORT = 2
    """Like `EDIT`, but the history lists the change as an import."""
    DELETE = 3


class VariantChanges(msgspec.Struct, frozen=True, tag=2, array_like=True, forbid_unknown_fields=True):
    """Changes to a zone's variant for one view (see `aspen.dns.zones.variants`), which may create it."""

    view: str
    zone_id: int
    action: VariantAction
    revision: int = 0
    """Except for `RESIGN`, the command fails with `CONFLICT` unless the variant has this revision."""
    records: LayerChanges = LayerChanges()
    annotations: tuple[ZoneRecord, ...] = ()
    """See `AnnotationChanges.records`."""
    chain: LayerChanges = LayerChanges()
    """The changes to the DNSSEC records that differ from the zone's."""

    @property
    def size(self) -> int:
        nodes = (*self.records.nodes, *self.chain.nodes)
        return sum(node.size for node in nodes) + sum(map(record_bytes, self.annotations))


class AliasLimit(msgspec.Struct, frozen=True, tag=3, array_like=True, forbid_unknown_fields=True):
    """A precondition for the ALIAS changes of a `ZoneAttributed` (see `aspen.state.alias_index`)."""

    count: int
    """The command fails with `LIMIT` if it raises the number of aliases in the cluster to more than this."""


class DelegationEntry(msgspec.Struct, frozen=True, tag=4, array_like=True, forbid_unknown_fields=True):
    """Records an automatic edit of delegations in the history of the edited zone or variant.

    The edit has no author, unless it travels with the command that creates or deletes the child zone.
    """


Layer = AnnotationChanges | VariantChanges | AliasLimit | DelegationEntry


class ZoneLayers(msgspec.Struct, frozen=True, tag=74, array_like=True, forbid_unknown_fields=True):
    """Apply a command and change layers of the same zone atomically.

    A *layer* is data that is stored beside a zone's records, and shares their history. Each kind of layer has
    a tagged type for its changes. Another kind therefore needs no new command, only a new tag and a feature
    level for that tag in `required_level`.

    To change only annotations, wrap an empty `ZoneEdit`, which is then accepted for signed and secondary
    zones too. With a `ZoneChunk`, the changes join the import.

    To change a variant, wrap an empty `ZoneEdit` or, for a signed zone, a `ZoneSignedDiff` that raises the
    serial. The change is recorded in the variant's history, and not in the zone's. Every `ZoneSignedDiff` and
    `ZoneSign` for a zone with variants must come with changes for all of them, or it fails with `CONFLICT`.
    """

    command: ZoneAttributed | ZoneChunk | ZoneEdit | ZoneSignedDiff | ZoneSign
    layers: tuple[Layer, ...]
    """The changes, with one item for each layer."""


class ZoneCatalogMember(msgspec.Struct, frozen=True, tag=79, array_like=True, forbid_unknown_fields=True):
    """Create, change or delete a secondary zone on behalf of a consumed catalog (RFC 9432 §5).

    A full transfer resets an existing zone: it gets a new ID, and keeps only its settings.
    """

    command: ZoneSetPrimaries | ZoneDelete
    author: Author
    zone_id: int
    """The command fails with `PREREQUISITE` unless the zone has this ID and a catalog manages it. If this is
    0, the zone must not exist."""
    catalog: bytes
    """The apex of the catalog that manages the zone from now on."""
    label: bytes
    """The zone's label in that catalog."""


class ZoneRestrictedMember(ZoneCatalogMember, frozen=True, tag=89):
    """Like `ZoneCatalogMember`, but also set the zone's query ACL, unless an operator has changed it."""

    query_acl: tuple[str, ...]


_StagingCommand = ZoneStage | ZoneChunk | ZoneNsec3Chunk | ZoneAbandon | ZoneCollect
ZoneCommand = (
    AttributableCommand
    | _StagingCommand
    | ZoneConfigure
    | ZoneReconfigure
    | ZoneUnsign
    | ZoneSecondaryStatus
    | ZoneConfirm
    | ZoneCatalogMember
    | ZoneRestrictedMember
    | ZoneAttributed
    | ZoneLayers
    | ZoneTrimHistory
)


class ZoneStatus(StrEnum):
    DONE = "done"
    NO_ZONE = "no_such_zone"
    EXISTS = "zone_exists"
    PREREQUISITE = "prerequisite_failed"
    REFUSED = "rule_broken"
    NO_STAGE = "import_lost"
    """The import was abandoned, or a chunk is missing."""
    LIMIT = "limit"
    CONFLICT = "zone_changed"
    """The command was built for a different serial, or it lacks the signatures that a signed zone needs."""


class ZoneResult(msgspec.Struct, frozen=True):
    """The result of a zone command. Unless the status is `DONE`, nothing was changed."""

    status: ZoneStatus
    serial: int = 0
    """The zone's serial after the command."""
    changed: int = 0
    """The number of records that were added or removed.

    For a chunk, this is the number of records staged so far. For `ZoneCollect`, it is the number of names
    deleted.
    """
    at: int = -1
    """The index of the prerequisite, change or record that was rejected, or -1."""
    rule: str = ""
    """The short name of the broken rule."""
    reason: str = ""
    rcode: int = 0
    """The RCODE with which to answer a dynamic update (RFC 2136 §2.2)."""
    more: bool = False
    """True if `ZoneCollect` has more to delete."""
    other_ttls: tuple[int, ...] = ()
    """The indexes of the records in a chunk whose TTL differed from the TTL of their RRset.

    This is empty if the chunk had already been staged.
    """


def record_bytes(record: ZoneRecord | RecordUpdate) -> int:
    return len(record.owner) + len(record.rdata)
