"""The request and response bodies of the operations on zones, records, history and TSIG keys."""

from __future__ import annotations

from typing import Annotated, Any, Literal

import msgspec

from aspen.base.limits import ZONE_SETTING_ENTRIES
from aspen.operations.findings import ZoneFinding
from aspen.operations.zone_data import ChangeChannel, Comment, Kind, RecordChange, RRsetState, ZoneSettings


class UserRRset(msgspec.Struct, frozen=True, omit_defaults=True):
    """All records of one name and type."""

    name: str
    """The absolute name."""
    type: str
    ttl: int
    data: tuple[str, ...]
    """The data of each served record, in zone file format."""
    comments: tuple[Comment, ...] = ()
    disabled: tuple[str, ...] = ()
    """The data of the records that are stored but not served."""
    as_sent: dict[str, str] = {}
    """Maps an item of `data` or `disabled` to the client's own text, if it was written with `verbatim`."""
    address: str = ""
    """The IP address that a reverse name stands for. Only a list of records has this field."""
    state: RRsetState | None = None
    """In a variant, how the RRset relates to the zone. A hidden RRset has no `data`."""
    zone_data: tuple[str, ...] = ()
    """The data of the zone's RRset that a variant overrides or hides."""
    zone_ttl: int | None = None
    zone_comments: tuple[Comment, ...] = ()
    """In a list of differences, the comments on the zone's RRset."""
    zone_disabled: tuple[str, ...] = ()
    """In a list of differences, the data of the zone's disabled records."""


class AliasLookup(msgspec.Struct, frozen=True):
    """The result of looking up the external target of an ALIAS."""

    name: str
    """The name that has the ALIAS."""
    target: str
    addresses: tuple[str, ...]
    interval_s: int
    """About how often the leader repeats the lookup. It follows the TTL in the resolver's answer."""
    error: str
    """Why the lookup failed for at least one address family, or empty if it succeeded."""


PtrStatus = Literal[
    "ready",
    "taken",
    "no-zone",
    "delegated",
    "read-only",
    "forbidden",
    "wildcard",
    "private",
    "done",
    "failed",
]


class PtrOffer(msgspec.Struct, frozen=True):
    """The change to the PTR record of one address that matches a change of A or AAAA records."""

    address: str
    host: str
    """The name that gains the address or, if none does, the name that loses it."""
    status: PtrStatus
    """`ready` can be made, and is `done` or `failed` afterwards. `taken` would replace the PTR record of
    another name, which `ptr` never does. `private` would show a private name to other clients, and needs
    `publish`. With any other status, no change is possible."""
    reason: str = ""
    """Why the change isn't made, unless it is `ready` or `done`."""
    zone: str = ""
    """The zone that holds the PTR record. It and the remaining fields are empty if no change is possible."""
    name: str = ""
    ttl: int = 0
    before: tuple[str, ...] = ()
    """The hosts that the PTR records of the address point to."""
    after: tuple[str, ...] = ()
    """The hosts that they point to after the change."""


class ExpectedRRset(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """An RRset as `GET …/records` returns it. Empty `data` means that the RRset doesn't exist."""

    data: tuple[str, ...] = ()
    ttl: int = 0
    comments: tuple[Comment, ...] | None = None
    """If omitted, the comments aren't compared."""
    disabled: tuple[str, ...] | None = None
    """If omitted, the disabled records aren't compared."""
    exclusive: bool = False
    """If true, an ALIAS at the name is a conflict for A, AAAA and CNAME, and an address is one for ALIAS."""


class Change(RecordChange, frozen=True):
    expected: ExpectedRRset | None = None
    """Apply the changes only if the RRset with this name and type still has this value."""


MemberState = Literal["clash", "failed", "held", "detached"]


class MemberNote(msgspec.Struct, frozen=True):
    """A member zone that isn't served as its catalog specifies."""

    zone: str
    state: MemberState
    reason: str


class ConsumerStatus(msgspec.Struct, frozen=True):
    """The result of processing a catalog zone. The counts are numbers of member zones."""

    serial: int | None = None
    """The serial of the catalog that was last processed, or null if it hasn't been processed yet."""
    changed_at_ms: int = 0
    """When that version of the catalog was transferred."""
    error: str = ""
    """Why the catalog isn't being processed, or empty. While there is an error, no member is changed."""
    members: int = 0
    """Members that the catalog lists."""
    pending: int = 0
    """Members that are waiting for their first transfer."""
    failed: int = 0
    """Members whose first transfer failed, and is being retried."""
    clashes: int = 0
    """Members whose name is in use, that would hide other names, or whose `allow-query` isn't in effect."""
    held: int = 0
    """Zones that have left the catalog, but are kept until an operator confirms their removal."""
    detached: int = 0
    """Members that an operator has promoted or given other primaries."""
    notes: tuple[MemberNote, ...] = ()
    """Details about the first of the failed, clashing, held and detached zones."""

    @property
    def needs_attention(self) -> bool:
        return bool(self.error or self.failed or self.clashes or self.held)


Phase = Literal["receiving", "storing", "verifying", "signing", "linking"]


class ZoneProgress(msgspec.Struct):
    phase: Phase
    """In `linking`, the NSEC3 chain is built and signed."""
    done: int = 0
    """The number of records that this phase has processed. `verifying` and `linking` count names."""
    total: int | None = None
    """An estimate of the final value of `done`, if there is one."""


class SecondaryDetails(msgspec.Struct, frozen=True):
    """The refresh status of a secondary zone."""

    primaries: tuple[str, ...]
    refreshed_at_ms: int
    """When a primary last confirmed the current serial or sent a newer one. It is 0 if none ever has."""
    expired: bool
    """True if no refresh succeeded within the SOA's EXPIRE time, so the zone isn't served."""
    error: str = ""
    """Why the last refresh failed, or empty if it succeeded."""
    failed_at_ms: int = 0


class AllZoneSettings(ZoneSettings, frozen=True, omit_defaults=False):
    """All settings of a zone, including those that have their default."""


class ZoneDetails(msgspec.Struct, frozen=True):
    """A zone without its records."""

    name: str
    """The absolute name, with a final dot."""
    serial: int
    records: int
    changed_at_ms: int
    settings: AllZoneSettings
    missing_keys: tuple[str, ...] = ()
    """TSIG keys that the settings refer to but that don't exist, so no client can sign with them."""
    signed: bool = False
    """True if the zone is signed with DNSSEC."""
    secondary: SecondaryDetails | None = None
    """The status of a secondary zone, or null for a primary zone."""
    presigned: bool = False
    """True if another server has signed the zone, so its records can't be edited individually."""
    catalog: bool = False
    """True for the catalog zone. Changing it requires write permission for all zones."""
    warnings: tuple[ZoneFinding, ...] = ()
    """Settings that allow more than was probably intended, such as unsigned updates from any address. The
    response to a change also says how it may break a view."""
    annotation_revision: int | msgspec.UnsetType = msgspec.UNSET
    """A number that changes whenever a comment or a disabled record does, which the serial doesn't. It is
    omitted if the zone has neither, and in a list of zones."""
    expires_at_ms: int | msgspec.UnsetType = msgspec.UNSET
    """When a secondary zone expires unless it is refreshed. It is omitted in a list of zones."""
    consumer: ConsumerStatus | msgspec.UnsetType = msgspec.UNSET
    """The status of a catalog zone that this cluster consumes. It is omitted for other zones."""
    member_of: str | msgspec.UnsetType = msgspec.UNSET
    """The consumed catalog that manages the zone. It is omitted if there is none."""
    variants: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET
    """The views for which the zone has a variant. It is omitted if there are none."""
    view: str | msgspec.UnsetType = msgspec.UNSET
    """The view, if this is a variant. `records` then counts what the view shows."""
    exists: bool | msgspec.UnsetType = msgspec.UNSET
    """For a variant, false until its first change. The view then shows the zone's records."""


class ZoneList(msgspec.Struct, frozen=True):
    zones: tuple[ZoneDetails, ...]
    more: bool
    """True if there are more zones. To get them, pass the last name as `after`."""


class RecordList(msgspec.Struct, frozen=True):
    zone: str
    serial: int
    records: tuple[UserRRset, ...]
    more: bool
    """True if there are more names. To get them, pass the last name as `after`."""


class ZoneChanged(msgspec.Struct, frozen=True):
    zone: str
    serial: int
    """The zone's serial after the change."""
    changed: int
    """The number of records added and removed."""


class RecordsChanged(ZoneChanged, frozen=True, omit_defaults=True):
    aliases: tuple[AliasLookup, ...] = ()
    """What the node's resolver says about the external targets of the ALIAS records that were set."""
    ptr: list[PtrOffer] | msgspec.UnsetType = msgspec.UNSET
    """If the request had `ptr`, what became of each PTR record that wasn't right already."""
    warnings: tuple[ZoneFinding, ...] = ()
    """How the change may break a view."""


class ZoneDeleted(ZoneChanged, frozen=True, omit_defaults=True):
    warnings: tuple[ZoneFinding, ...] = ()
    """How the deletion may break a view."""
    variants: dict[str, int] = msgspec.field(default_factory=dict)
    """How many of the `changed` records were in the zone's variants, by view."""


class ZoneImported(ZoneChanged, frozen=True, omit_defaults=True):
    warnings: tuple[ZoneFinding, ...] = ()
    """Possible mistakes in the imported file. A `line` of 0 refers to the whole file."""
    scope: Literal["view", "differences"] | None = None
    """For a variant, whether the file was read as the whole view or as its differences from the zone."""


class ImportProgress(msgspec.Struct, frozen=True):
    records: int
    """The number of records staged or received so far."""
    steps: int = 0
    """A counter that increases while the import makes progress, including during signature verification."""


class ImportList(msgspec.Struct, frozen=True):
    imports: tuple[ImportProgress, ...]
    progress: ZoneProgress | msgspec.UnsetType = msgspec.UNSET
    """The current phase of a running import, transfer or signing."""


class RRsetDifference(msgspec.Struct, frozen=True):
    before: UserRRset | None
    after: UserRRset | None


class DryRun(msgspec.Struct):
    """The effect that an operation would have."""

    answer: Any
    """The response that the real operation would give."""
    records: int = 0
    """The number of records in the zone now. An ALIAS counts as one record, and its addresses don't count."""
    removed: int = 0
    added: int = 0
    lost: int = 0
    """The net number of records that RRsets would lose. A replaced record doesn't count."""
    rrsets: list[RRsetDifference] = []
    more: bool = False
    """True if more RRsets would change than `rrsets` lists."""
    check: Any = None
    """The result of a zone check after the change, ignoring signatures. If only one name changes, only that
    name is checked. It is null with `check=false`."""
    warnings: list[ZoneFinding] = []
    """The new findings that a change of records would introduce."""
    more_warnings: bool = False
    """True if there may be more new findings, because there are too many or the zone is too large."""
    ptr: list[PtrOffer] = []
    """The PTR changes that would match the change of addresses. If the request has `ptr`, they are in
    `answer` instead."""
    more_ptr: bool = False
    """True if more addresses would change than `ptr` covers."""
    variant_rrsets: dict[str, list[RRsetDifference]] | msgspec.UnsetType = msgspec.UNSET
    """By view, the RRsets of variants that are deleted or restored with the zone. The counts include them."""
    delegations: dict[str, list[RRsetDifference]] | msgspec.UnsetType = msgspec.UNSET
    """By zone or variant, the cluster's own edits of delegations, as far as the caller may read them. The
    counts don't include them."""


class RecordChanges(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Record changes that are applied atomically."""

    changes: tuple[Change, ...]
    ptr: bool = False
    """If true, the PTR records of the addresses are changed to match afterwards, in their own zones."""
    publish: bool = False
    """If true, `ptr` may show a private name in a reverse zone that has a wider audience."""

    def __post_init__(self) -> None:
        if self.publish and not self.ptr:
            raise ValueError("publish applies only together with ptr")


class Primaries(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    primaries: tuple[str, ...]
    """Each is `ADDRESS` or `ADDRESS:PORT`, optionally followed by `#KEY` to sign with a TSIG key."""
    replace: bool = False
    """Whether an existing primary zone may be replaced."""
    settings: dict[str, Any] = {}
    """The zone settings to change, such as `views`. They apply before any transferred record is served."""


class CatalogPrimaries(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    primaries: tuple[str, ...] = ()
    """The primaries of the catalog and its members, each as `ADDRESS[:PORT][#KEY]`. They may be omitted if
    the catalog is already a secondary zone."""
    query_acl: tuple[str, ...] | None = None
    """The networks that may query the members for which the catalog has no `allow-query`. An empty list
    admits everyone. If it is omitted, it stays as it is."""


class SettingsChange(msgspec.Struct, frozen=True):
    """The zone settings to change. Omitted settings keep their values."""

    settings: dict[str, Any]


class ZoneChecked(msgspec.Struct, frozen=True):
    zone: str
    serial: int
    problems: int
    warnings: int
    findings: tuple[ZoneFinding, ...]
    """The first findings, with problems before warnings."""
    more: int
    """The number of findings that aren't listed."""
    view: str | msgspec.UnsetType = msgspec.UNSET
    """The view whose variant was checked. It is omitted if the zone itself was."""
    network: str | msgspec.UnsetType = msgspec.UNSET
    """The view's network that contains the address in `as`."""
    differing_names: int | msgspec.UnsetType = msgspec.UNSET
    """The number of names at which the variant stores something."""
    unchecked_variants: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET
    """The zone's variants, which need their own checks. It is omitted with `as`, or if there are none."""


class Defaults(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    nameservers: Annotated[tuple[str, ...], msgspec.Meta(max_length=ZONE_SETTING_ENTRIES)]
    """Fully qualified domain names."""


class ChangeDetails(msgspec.Struct, frozen=True):
    number: int
    """The change's position in the history of this zone name. Unlike a serial, it never repeats."""
    serial: int
    at_ms: int
    by: str
    source: ChangeChannel
    kind: Kind
    records: int
    """The number of records in the zone after the change, or at the time of its deletion."""
    removed: tuple[UserRRset, ...]
    added: tuple[UserRRset, ...]
    """If the comments or disabled records of an RRset changed, `removed` and `added` have all of its old and
    new ones, in a separate item with empty `data`."""
    complete: bool
    """True if `removed` and `added` list all records of the change."""


class ChangeList(msgspec.Struct, frozen=True):
    zone: str
    changes: tuple[ChangeDetails, ...]
    more: bool
    """True if there are earlier changes. To get them, pass the last number as `before`."""


class Undo(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Selects the change to undo by its serial or its number. The default is the latest change."""

    serial: Annotated[int, msgspec.Meta(ge=0)] | None = None
    number: Annotated[int, msgspec.Meta(ge=1)] | None = None
    since: bool = False
    """If true, undo all later changes as well as the selected change."""


class Undone(ZoneChanged, frozen=True, omit_defaults=True):
    undone: ChangeDetails
    warnings: tuple[ZoneFinding, ...] = ()
    """How the undo may break a view."""
    variants: dict[str, int] = msgspec.field(default_factory=dict)
    """If a zone was deleted or restored, how many of the `changed` records are in its variants, by view."""


class TsigKeyInput(msgspec.Struct, forbid_unknown_fields=True):
    algorithm: str = "hmac-sha256"
    secret: bytes | None = None
    """If omitted, the node generates a secret and returns it in the response."""
    only: tuple[str, ...] | None = None
    """Restricts dynamic updates to these names and types, each as `NAME TYPE,TYPE`. Empty allows all. If
    omitted, a replaced key keeps its rules."""
    allow_short_secret: bool = False
    """Accept a secret of less than 16 bytes, for a key that is already in use elsewhere."""

    def __repr__(self) -> str:
        return f"TsigKeyInput({self.algorithm})"  # Leave out the secret.


class KeyCandidate(msgspec.Struct, forbid_unknown_fields=True):
    algorithm: str
    secret: bytes

    def __repr__(self) -> str:
        return f"KeyCandidate({self.algorithm})"  # Leave out the secret.


class KeyVerified(msgspec.Struct):
    matches: bool


class TsigKeyDetails(msgspec.Struct, omit_defaults=True):
    name: str
    algorithm: str
    only: tuple[str, ...] = ()


class KeyRemoved(msgspec.Struct):
    name: str


class TsigKeyList(msgspec.Struct):
    keys: list[TsigKeyDetails]


class KeyAdded(msgspec.Struct, omit_defaults=True):
    name: str
    algorithm: str
    secret: Annotated[bytes | None, msgspec.Meta(description="Present only if the node generated it.")] = None
    warnings: tuple[str, ...] = ()
