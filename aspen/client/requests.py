"""The requests that clients handle as dictionaries. `make pages` generates this module."""

from collections.abc import Mapping, Sequence
from typing import Any, Literal, NotRequired, TypedDict


class Comment(TypedDict):
    content: str
    account: NotRequired[str]
    modified_at: NotRequired[int]


class RecordSet(TypedDict):
    name: str
    type: str
    ttl: int
    data: Sequence[str]
    comments: NotRequired[Sequence[Comment]]
    disabled: NotRequired[Sequence[str]]


class ZoneSettings(TypedDict):
    enabled: NotRequired[bool]
    default_ttl_s: NotRequired[int]
    consistency: NotRequired[Literal["consistent", "leader", "stale"]]
    query_acl: NotRequired[Sequence[str]]
    transfer_acl: NotRequired[Sequence[str]]
    transfer_keys: NotRequired[Sequence[str]]
    update_acl: NotRequired[Sequence[str]]
    update_keys: NotRequired[Sequence[str]]
    notify: NotRequired[Sequence[str]]
    rotate_addresses: NotRequired[bool]
    update_self: NotRequired[Sequence[str]]
    update_selfsub: NotRequired[Sequence[str]]
    powerdns_metadata: NotRequired[Sequence[str]]
    views: NotRequired[Sequence[str]]
    include_generated: NotRequired[bool]


class NewZone(TypedDict):
    name: str
    nameservers: Sequence[str]
    responsible: NotRequired[str]
    ttl: NotRequired[int | None]
    records: NotRequired[Sequence[RecordSet]]
    settings: NotRequired[ZoneSettings]
    negative_ttl_s: NotRequired[int]


class SettingsChange(TypedDict):
    settings: Mapping[str, Any]


class ExpectedRRset(TypedDict):
    data: NotRequired[Sequence[str]]
    ttl: NotRequired[int]
    comments: NotRequired[Sequence[Comment] | None]
    disabled: NotRequired[Sequence[str] | None]
    exclusive: NotRequired[bool]


class Change(TypedDict):
    op: Literal["add", "comment", "delete", "disable", "enable", "reset", "set"]
    name: str
    type: NotRequired[str | None]
    data: NotRequired[Sequence[str]]
    ttl: NotRequired[int | None]
    comments: NotRequired[Sequence[Comment] | None]
    disabled: NotRequired[Sequence[str] | None]
    verbatim: NotRequired[bool]
    expected: NotRequired[ExpectedRRset | None]


class RecordChanges(TypedDict):
    changes: Sequence[Change]
    ptr: NotRequired[bool]
    publish: NotRequired[bool]


class Primaries(TypedDict):
    primaries: Sequence[str]
    replace: NotRequired[bool]
    settings: NotRequired[Mapping[str, Any]]


class CatalogPrimaries(TypedDict):
    primaries: NotRequired[Sequence[str]]
    query_acl: NotRequired[Sequence[str] | None]


class Undo(TypedDict):
    serial: NotRequired[int | None]
    number: NotRequired[int | None]
    since: NotRequired[bool]


class PolicyChange(TypedDict):
    algorithm: NotRequired[Literal[13, 15] | None]
    single_type_signing: NotRequired[bool | None]
    ksk_lifetime_s: NotRequired[int | None]
    zsk_lifetime_s: NotRequired[int | None]
    parents: NotRequired[Sequence[str] | None]
    denial: NotRequired[Literal["nsec", "nsec3"] | None]
    nsec3param: NotRequired[str | None]


class SigningStep(TypedDict):
    step: NotRequired[Literal["check-parent", "ds-seen", "key-seen", "resume", "rollover", "secure"]]
    policy: NotRequired[PolicyChange]
    role: NotRequired[Literal["csk", "ksk", "zsk"]]


class ImportedKey(TypedDict):
    private_key: bytes | str
    algorithm: NotRequired[int]
    role: NotRequired[Literal["csk", "ksk", "zsk"]]


class KeyImport(TypedDict):
    keys: Sequence[ImportedKey]


class Defaults(TypedDict):
    nameservers: Sequence[str]


class TsigKeyInput(TypedDict):
    algorithm: NotRequired[str]
    secret: NotRequired[bytes | str | None]
    only: NotRequired[Sequence[str] | None]
    allow_short_secret: NotRequired[bool]


class KeyCandidate(TypedDict):
    algorithm: str
    secret: bytes | str


class AddressChange(TypedDict):
    old: str
    new: str
    zones: NotRequired[Sequence[str]]
    expected: NotRequired[Mapping[str, str] | None]
    ptr: NotRequired[bool]
    publish: NotRequired[bool]


class NewReverseZones(TypedDict):
    network: str
    nameservers: Sequence[str]
    responsible: NotRequired[str]
    settings: NotRequired[ZoneSettings]


class TypedRecord(TypedDict):
    name: str
    type: str
    data: str


class Typed(TypedDict):
    zone: str
    records: NotRequired[Sequence[TypedRecord]]
    unsaved_names: NotRequired[Sequence[str]]
    view: NotRequired[str]


class ViewInput(TypedDict):
    networks: NotRequired[Sequence[str] | None]
    keys: NotRequired[Sequence[str] | None]
    secondaries: NotRequired[Sequence[str] | None]


class ForwardInput(TypedDict):
    suffix: str
    servers: Sequence[str]
    view: NotRequired[str]


class MemberSpec(TypedDict):
    node_id: int
    endpoint_id: str
    addresses: NotRequired[Sequence[str]]


class InitRequest(TypedDict):
    members: NotRequired[Sequence[MemberSpec]]


class AddLearnerRequest(TypedDict):
    node_id: int
    endpoint_id: str
    addresses: NotRequired[Sequence[str]]
    timeout_ms: NotRequired[int]


class NodeRequest(TypedDict):
    node_id: int
    timeout_ms: NotRequired[int]


class RemoveRequest(TypedDict):
    node_id: int
    timeout_ms: NotRequired[int]
    force: NotRequired[bool]


class MembershipRequest(TypedDict):
    members: Sequence[int]
    timeout_ms: NotRequired[int]
    force: NotRequired[bool]


class TimeoutRequest(TypedDict):
    timeout_ms: NotRequired[int]


class CheckRequest(TypedDict):
    timeout_ms: NotRequired[int]
    index: NotRequired[int]


class RotateRequest(TypedDict):
    timeout_ms: NotRequired[int]


class ProfileRequest(TypedDict):
    seconds: NotRequired[float]
    node_id: NotRequired[int | None]


class NewToken(TypedDict):
    read: NotRequired[Sequence[str]]
    write: NotRequired[Sequence[str]]
    expires_in_s: NotRequired[int]
    only: NotRequired[Sequence[str]]
    expires_s: NotRequired[int]
    secret: NotRequired[str | None]


class TokenChange(TypedDict):
    read: NotRequired[Sequence[str] | None]
    write: NotRequired[Sequence[str] | None]
    expires_in_s: NotRequired[int | None]
    only: NotRequired[Sequence[str] | None]
    expires_s: NotRequired[int | None]
    secret: NotRequired[str | None]


class TokenCandidate(TypedDict):
    secret: str


class RevocationCandidate(TypedDict):
    kind: Literal["token", "tsig-key"]
    name: str
    secret: NotRequired[str | None]


class GrantedAccess(TypedDict):
    read: NotRequired[Sequence[str]]
    write: NotRequired[Sequence[str]]
    admin: NotRequired[bool]


CompareBody = TypedDict(
    "CompareBody",
    {
        "key": bytes | str,
        "is": NotRequired[Literal["!=", "<", "=", ">"]],
        "value": NotRequired[bytes | str | None],
        "version": NotRequired[int | None],
        "create_revision": NotRequired[int | None],
        "mod_revision": NotRequired[int | None],
        "lease": NotRequired[int | None],
        "exists": NotRequired[bool | None],
    },
)


class OpBody(TypedDict):
    op: Literal["delete", "get", "put"]
    key: bytes | str
    value: NotRequired[bytes | str | None]
    lease: NotRequired[int]


class TxnBody(TypedDict):
    compare: NotRequired[Sequence[CompareBody]]
    success: NotRequired[Sequence[OpBody]]
    failure: NotRequired[Sequence[OpBody]]
