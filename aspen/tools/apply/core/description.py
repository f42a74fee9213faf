"""What a directory or a cluster contains, and the steps that change it."""

from __future__ import annotations

from collections.abc import Callable, Container, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from functools import cache
from types import MappingProxyType
from typing import Any, Literal, NamedTuple

import msgspec

from aspen.dns.wire.message import ALIAS, A
from aspen.dns.wire.name import label_offsets, name_from_text, name_to_text
from aspen.dns.zones.source import RRsets, rrtype_of, to_node
from aspen.dns.zones.update_rules import permits
from aspen.dns.zones.variant_name import ZoneName
from aspen.dns.zones.variants import ABSENT, hidden_types
from aspen.dns.zones.views import ViewDefinition
from aspen.operations.zone_data import PolicyChange, RRsetKey, SourceRRset, ZoneSettings

Kind = Literal["tsig-key", "view", "forward", "check", "grant", "token", "zone", "records", "signing"]
Progress = Callable[[str, int, int], None]
"""Receives an activity, how many of its items are done, and their total number."""


class TsigKey(msgspec.Struct, frozen=True):
    algorithm: str = "hmac-sha256"
    only: tuple[str, ...] = ()


class Forward(msgspec.Struct, frozen=True):
    servers: tuple[str, ...]


class Grant(msgspec.Struct, frozen=True):
    read: tuple[str, ...] = ()
    write: tuple[str, ...] = ()
    admin: bool = False


class Token(msgspec.Struct, frozen=True):
    read: tuple[str, ...] = ()
    write: tuple[str, ...] = ()
    only: tuple[str, ...] = ()
    expires: datetime | None = None


class ZoneConfig(ZoneSettings, frozen=True, kw_only=True):
    """A zone's settings, and where its records come from."""

    primaries: tuple[str, ...] = ()
    catalog: bool = False
    """With `primaries`, the cluster consumes the catalog. Otherwise it publishes it."""
    member_query_acl: tuple[str, ...] = ()
    presigned: bool = False
    """True for a primary zone that is imported with another server's signatures."""

    @property
    def settings(self) -> dict[str, Any]:
        return {info.name: getattr(self, info.name) for info in fields_of(ZoneSettings)}

    @property
    def has_source(self) -> bool:
        return not (self.primaries or self.catalog or self.presigned)

    @property
    def is_own_catalog(self) -> bool:
        return self.catalog and not self.primaries


class Layer(NamedTuple):
    """The source of a zone or of one variant."""

    rrsets: RRsets
    maintained: RRsets = MappingProxyType({})
    is_automatic: bool = False
    """True for a variant that exists only for the cluster's delegations."""


@dataclass
class Zone:
    config: ZoneConfig
    layers: dict[str, Layer] = field(default_factory=dict)
    """By view. The zone's own layer has an empty one."""
    signing: PolicyChange | None = None
    ignore: tuple[str, ...] = ()
    """In a directory, the update rules that select the records which are left to others."""
    member_of: str = ""
    """In a cluster, the consumed catalog that manages the zone."""
    has_signatures: bool = False
    variants: tuple[str, ...] = ()
    """In a cluster, the views that have a variant, even if `layers` hasn't been read."""

    def managed(self, view: str, rrsets: RRsets) -> RRsets:
        """Return those of a cluster's RRsets that this zone of a directory is responsible for."""
        return without_ignored(rrsets, self.ignore, self.layers.get(view, Layer({})).rrsets)


@dataclass
class Description:
    zones: dict[str, Zone] = field(default_factory=dict)
    objects: dict[Kind, dict[str, Any]] = field(default_factory=dict)
    """Everything else, by kind and name. A kind that the caller may not list is missing."""
    has_all_zones: bool = True

    def of(self, kind: Kind) -> dict[str, Any]:
        return self.objects.get(kind, {})

    @property
    def views(self) -> dict[str, ViewDefinition]:
        return self.of("view")


class Step(NamedTuple):
    """One conditional write. None stands for an object that doesn't exist.

    For records, `before` and `after` hold only the RRsets that change.
    """

    kind: Kind
    name: str
    before: Any
    after: Any
    layers: dict[str, Layer] | None = None
    """The records that a zone is created with, or that it loses."""
    sets_secret: bool = False
    note: str = ""


def layer_name(zone: str, view: str) -> str:
    return str(ZoneName(name_from_text(zone), view))


def lineage(name: str) -> list[str]:
    """Return a name and its ancestors."""
    wire = name_from_text(name).lower()
    return [name_to_text(wire[offset:]) for offset in label_offsets(wire)]


def changed_fields(before: msgspec.Struct, after: msgspec.Struct) -> list[str]:
    return [name for name in after.__struct_fields__ if getattr(before, name) != getattr(after, name)]


def is_ignored(rrset: SourceRRset, rules: Sequence[str]) -> bool:
    """An ALIAS counts as an address, and an absent mark as the types that it hides."""
    if not rules:
        return False
    rrtypes = (
        hidden_types(to_node([rrset])) if rrtype_of(rrset) == ABSENT and rrset.data else {rrtype_of(rrset)}
    )
    owner = name_from_text(rrset.name)
    return all(permits(rules, owner, A if rrtype == ALIAS else rrtype) for rrtype in rrtypes)


def without_ignored(rrsets: RRsets, rules: Sequence[str], listed: Container[RRsetKey]) -> RRsets:
    """The rules don't apply to the RRsets that are `listed` in the zone file."""
    return {key: rrset for key, rrset in rrsets.items() if key in listed or not is_ignored(rrset, rules)}


@cache
def fields_of(struct: type[msgspec.Struct]) -> Sequence[msgspec.structs.FieldInfo]:
    """Return the fields that a directory manages. `include_generated` stays as the cluster has it."""
    return [info for info in msgspec.structs.fields(struct) if info.name != "include_generated"]


def default_of(info: msgspec.structs.FieldInfo) -> object:
    return info.default if info.default_factory is msgspec.NODEFAULT else info.default_factory()


def non_defaults(value: msgspec.Struct) -> dict[str, Any]:
    values = msgspec.structs.asdict(value)
    return {
        info.name: values[info.name]
        for info in fields_of(type(value))
        if values[info.name] != default_of(info)
    }
