"""The data of zones that the HTTP API shares with the DNS cores and the replicated state.

Some of these types are stored and replicated, so their encoding is part of the format.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Annotated, Any, Final, Literal

import msgspec

from aspen.base import limits
from aspen.base.limits import DNS_NEGATIVE_TTL_S, TTL_MAX_S

# The maximum lifetime of a DNSSEC key.
_DNSSEC_LIFETIME_MAX_S: Final = 100 * 366 * 86_400


Consistency = Literal["stale", "consistent", "leader"]


def _always_encoded(default: Any) -> Any:
    """Declare a field that is encoded despite `omit_defaults`, which doesn't apply to a factory's result."""
    return msgspec.field(default_factory=lambda: default)


def _schema_default(default: object) -> msgspec.Meta:
    """State the default of an `_always_encoded` field in the JSON schema, which ignores factories."""
    return msgspec.Meta(extra_json_schema={"default": default})


class ZoneSettings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """The settings of a zone.

    Networks are written in CIDR notation, such as `192.0.2.0/24` or `::1/128`, and a leading `!` excludes
    one. TSIG keys are given by name.
    """

    enabled: Annotated[bool, _schema_default(True)] = _always_encoded(True)
    """A disabled zone is not served."""
    default_ttl_s: Annotated[int, _schema_default(3_600)] = _always_encoded(3_600)
    consistency: Annotated[Consistency, _schema_default("stale")] = _always_encoded("stale")
    """The read consistency of DNS answers from this zone."""
    query_acl: tuple[str, ...] = _always_encoded(())
    """The networks that may query the zone. If the list is empty, everyone may."""
    transfer_acl: tuple[str, ...] = _always_encoded(())
    """The networks that may transfer the zone, as `NETWORK`, or `NETWORK#KEY` to also require a TSIG key."""
    transfer_keys: tuple[str, ...] = _always_encoded(())
    update_acl: tuple[str, ...] = _always_encoded(())
    """The networks that may update the zone, as `NETWORK`, or `NETWORK#KEY` to also require a TSIG key."""
    update_keys: tuple[str, ...] = _always_encoded(())
    notify: tuple[str, ...] = _always_encoded(())
    """The secondaries that receive NOTIFY, as `ADDRESS` or `ADDRESS:PORT`, optionally followed by `#KEY`."""
    rotate_addresses: bool = False
    """If true, the order of a name's A and AAAA records varies between answers."""
    update_self: tuple[str, ...] = ()
    """The TSIG keys that may update their own name, as `KEY` or `KEY TYPE,TYPE`. `KEY` may be `*` for all
    keys, or `*.NAME` for the keys below a name. Without types, all types but SOA and NS are allowed."""
    update_selfsub: tuple[str, ...] = ()
    """The same as `update_self`, but the keys may also update the names below their own."""
    powerdns_metadata: tuple[str, ...] = ()
    """The metadata and zone fields of the PowerDNS API that no other setting holds, as `NAME=VALUE`."""
    views: tuple[str, ...] = ()
    """The views in which the zone exists. If the list is empty, it exists for everyone."""
    include_generated: bool | msgspec.UnsetType = msgspec.UNSET
    """Can only be true, because an origin's restrictions always cover its generated names. Stored zones and
    log entries may contain it."""

    def exists_in(self, views: tuple[str, ...]) -> bool:
        """Return True if the zone exists for a client that is in these views."""
        return not self.views or any(view in self.views for view in views)


MAX_TIMESTAMP_S: Final = (1 << 63) - 1


class Comment(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """A comment on an RRset."""

    content: str
    account: str = ""
    """Who wrote the comment, according to the client."""
    modified_at: Annotated[int, msgspec.Meta(ge=0, le=MAX_TIMESTAMP_S)] = 0
    """When the comment was written, in Unix seconds, according to the client. It is 0 if unknown."""


class RecordSet(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """All records of one name and type."""

    name: str
    type: str
    ttl: int
    data: tuple[str, ...]
    comments: tuple[Comment, ...] = ()
    disabled: tuple[str, ...] = ()
    """The data of the records that are stored but not served."""


class RecordChange(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A change to the records of one name.

    `set` replaces all records with the name and type, and `add` adds to them. `delete` removes the records
    with the given data. If `data` is omitted, it removes the whole RRset. If `type` is omitted too, it
    removes all records of the name. Deleting a whole RRset also deletes its comments and disabled records.

    `disable` stops serving the records with the given data, or the whole RRset, and `enable` serves them
    again. `comment` changes only `comments`.

    In a variant, `reset` discards what the variant has for the type, or for the whole name if `type` is
    omitted, so that the view follows the zone again. The same batch can't also change that name.
    """

    op: Literal["set", "add", "delete", "comment", "disable", "enable", "reset"]
    name: str
    type: str | None = None
    data: tuple[str, ...] = ()
    """Record data in zone file syntax. The text of TXT, SPF and CAA records needs no quotes."""
    ttl: int | None = None
    """The TTL in seconds. If it is omitted, an existing RRset keeps its TTL, and a new one gets the zone's
    default."""
    comments: tuple[Comment, ...] | None = None
    """Replaces the RRset's comments. If it is omitted, they are kept."""
    disabled: tuple[str, ...] | None = None
    """The data of records that are stored but not served. `set` replaces the RRset's disabled records, and
    `add` adds to them. If it is omitted, they are kept."""
    verbatim: bool = False
    """If true, `set` and `add` also store the text of each record. The HTTP API returns it in `as_sent`.
    If a `set` has a comment for each record of `data` and then `disabled`, each stays with its record."""


class NewZone(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A zone to create, with its initial records."""

    name: str
    nameservers: tuple[str, ...]
    """The zone's name servers. At least one is required, and the first becomes the SOA's MNAME."""
    responsible: str = ""
    """The SOA's RNAME: an email address written as a domain name. Defaults to `hostmaster` in the zone."""
    ttl: int | None = None
    """The TTL of the SOA and NS records."""
    records: tuple[RecordSet, ...] = ()
    settings: ZoneSettings = ZoneSettings()
    negative_ttl_s: int = DNS_NEGATIVE_TTL_S
    """The SOA's MINIMUM, which limits how long resolvers cache that a name or type doesn't exist."""


RRsetKey = tuple[str, str]
"""An absolute name and a type."""


class SourceComment(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    comment: Comment
    record: str = ""
    """The data of the record beside which the comment was written."""


class SourceRRset(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """What users have written for one absolute name and type. Record data is in zone file syntax."""

    name: str
    type: str
    ttl: Annotated[int, msgspec.Meta(ge=0, le=TTL_MAX_S)]
    data: tuple[str, ...] = ()
    disabled: tuple[str, ...] = ()
    comments: tuple[SourceComment, ...] = ()
    dormant: tuple[str, ...] = ()
    """For an ALIAS, the private zones on the way to its target whose addresses it may not publish."""
    approved: tuple[str, ...] = ()
    """For an ALIAS, the other zones whose addresses it may publish. Only the cluster sets this."""

    @property
    def key(self) -> RRsetKey:
        return self.name, self.type


class RRsetState(StrEnum):
    """How an RRset in a view relates to the zone."""

    INHERITED = "inherited"
    OVERRIDDEN = "overridden"
    ADDED = "added"
    HIDDEN = "hidden"


ParentProblem = Literal["", "no-servers", "unreachable", "no-ds", "foreign-ds", "obsolete-ds"]
_NSEC3PARAM_CHARS: Final = 600  # The salt has up to 255 bytes, in hexadecimal.
_Lifetime = Annotated[int, msgspec.Meta(ge=0, le=_DNSSEC_LIFETIME_MAX_S)]


class PolicyChange(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A change to a zone's DNSSEC policy. Omitted fields keep their current value."""

    algorithm: Literal[13, 15] | None = None
    """The signing algorithm: 13 (ECDSAP256SHA256, the default) or 15 (ED25519)."""
    single_type_signing: bool | None = None
    """Whether to use one combined key (CSK, the default) instead of a separate KSK and ZSK."""
    ksk_lifetime_s: _Lifetime | None = None
    """The age at which a KSK or CSK is rolled over automatically. 0 means never."""
    zsk_lifetime_s: _Lifetime | None = None
    parents: Annotated[tuple[str, ...], msgspec.Meta(max_length=limits.DNSSEC_PARENT_SERVERS)] | None = None
    """The parent zone's servers to query for the DS, as `host:port`. If empty, they are looked up in DNS."""
    denial: Literal["nsec", "nsec3"] | None = None
    """How the zone proves that a name doesn't exist. With `nsec`, the default, its names can be listed."""
    nsec3param: Annotated[str, msgspec.Meta(max_length=_NSEC3PARAM_CHARS)] | None = None
    """The parameters of NSEC3, as in an NSEC3PARAM record. They imply `nsec3`. The default is `1 0 0 -`."""

    @property
    def asks_for_nsec3(self) -> bool:
        return self.denial == "nsec3" or self.nsec3param is not None


class ChangeChannel(StrEnum):
    """The interface through which a change was made."""

    HTTP = "http"
    POWERDNS = "powerdns"
    DYNDNS = "dyndns"
    UPDATE = "update"
    TRANSFER = "transfer"
    PYTHON = "python"
    DELEGATION = "delegation"
    """The cluster has made the change itself (see `DelegationEntry`)."""


class Kind(StrEnum):
    CHANGED = "changed"
    CREATED = "created"
    """The zone was created, possibly by an import."""
    IMPORTED = "imported"
    """All records were replaced."""
    DELETED = "deleted"
    RESTORED = "restored"


class ForwardRule(msgspec.Struct, frozen=True):
    """Sends the queries for a domain to certain servers."""

    suffix: str
    """The domain, as an absolute name in lower case."""
    view: str
    """The view whose clients have the rule, or empty if all clients do."""
    servers: tuple[str, ...]
    """IP addresses with optional ports, in the order in which they are asked."""
