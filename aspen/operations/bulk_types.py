"""The request and response bodies of the operations that paste records and replace an address."""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec

from aspen.base import limits
from aspen.operations.findings import ZoneFinding
from aspen.operations.zone_types import PtrOffer, ZoneChanged


class Pasted(ZoneChanged, frozen=True, omit_defaults=True):
    warnings: tuple[ZoneFinding, ...] = ()
    """Lines that were skipped or corrected, and the new findings of the zone check, whose `line` is 0."""
    notes: tuple[str, ...] = ()
    """How the names without a final dot were read."""
    ptr: list[PtrOffer] | msgspec.UnsetType = msgspec.UNSET
    """If the request had `ptr`, what became of each PTR record that wasn't right already."""


_ZoneList = Annotated[tuple[str, ...], msgspec.Meta(max_length=limits.REPLACE_ADDRESS_ZONES)]
_Digests = Annotated[dict[str, str], msgspec.Meta(max_length=limits.REPLACE_ADDRESS_ZONES)]


class AddressChange(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A request to replace an address."""

    old: str
    new: str
    """An address of the same IP version."""
    zones: _ZoneList = ()
    """If given, only these zones and their variants are searched."""
    expected: _Digests | None = None
    """The `digest` of each zone from a dry run. If given, a zone changes only if its digest is the same."""
    ptr: bool = False
    """If true, the PTR records of both addresses are changed to match afterwards."""
    publish: bool = False
    """If true, `ptr` may show a private name in a reverse zone that has a wider audience."""

    def __post_init__(self) -> None:
        if self.publish and not self.ptr:
            raise ValueError("publish applies only together with ptr")


class AddressRecord(msgspec.Struct, frozen=True):
    """A record that has the old address."""

    name: str
    type: str
    ttl: int
    disabled: bool


class ZoneReplacement(msgspec.Struct):
    """The replacement in one zone or variant."""

    zone: str
    records: tuple[AddressRecord, ...]
    digest: str
    """Identifies `records`, for `expected`."""
    status: Literal["ready", "done", "skipped", "failed", "unknown"] = "ready"
    """A dry run reports `ready` instead of `done`. A `skipped` or `failed` zone is unchanged. With `unknown`,
    the change may or may not have been applied."""
    reason: str = ""
    """Why the zone isn't `ready` or `done`."""
    serial: int = 0
    """The zone's serial after the change, if it is `done`."""
    warnings: tuple[ZoneFinding, ...] = ()
    """In a dry run over HTTP, the findings of the zone check that the change would introduce."""
    summary: str = ""
    """`reason` without the advice for the command line."""


class AddressMention(msgspec.Struct, frozen=True):
    """A record that contains the old address, but is not changed."""

    zone: str
    name: str
    type: str
    data: str
    """The record's data. For an ALIAS, which has copied the address, this is its target."""
    inherited: bool = False
    """True if `zone` is a variant that inherits the record from a zone which wasn't searched."""


class AddressReplaced(msgspec.Struct):
    old: str
    new: str
    searched: int = 0
    """The number of zones that were searched. Zones that the caller may not read are left out."""
    zones: list[ZoneReplacement] = []
    """The zones and variants that have the old address."""
    complete: bool = True
    """True if all of `zones` are `ready` or `done`. It is also false if a view inherits the address from a
    zone that the caller may not read, unless the request has named that variant."""
    mentions: list[AddressMention] = []
    more_mentions: bool = False
    ptr: list[PtrOffer] = []
    """The PTR changes that match the replacement. They are made only if the request has `ptr`."""
    variants_without_ptr: list[str] = []
    """The variants among `zones` that are `ready` or `done`. Their names never get PTR changes."""
