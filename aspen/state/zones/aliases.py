"""The storage format of ALIAS records. Each is a setting named `alias/<zone> <name>`.

For an ALIAS in a variant, the zone is written with its view, as in `example.com..internal`.

`aspen.zones.aliases.reader` explains how they work.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

import msgspec

from aspen.base.files import DECODE_ERRORS
from aspen.dns.wire.message import ALIAS
from aspen.dns.wire.name import name_from_text, name_to_text
from aspen.dns.zones.rules import ZoneRecord
from aspen.dns.zones.variant_name import ZoneName, split_view

PREFIX: Final = "alias/"


class _StoredAlias(msgspec.Struct, frozen=True):
    target: str
    ttl: int


class Alias(msgspec.Struct, frozen=True):
    """An ALIAS record: a name that is served with the addresses of its target."""

    apex: bytes
    """The zone that the alias belongs to. A child zone may contain the same owner name."""
    owner: bytes
    """The name in lower-cased wire format."""
    target: str
    """The target as an absolute name."""
    ttl: int
    """The maximum TTL of the addresses."""
    view: str = ""
    """The view of the variant that has the alias, or empty if the zone itself has it."""

    @property
    def setting(self) -> str:
        return alias_setting(self.apex, self.owner, self.view)

    @property
    def canonical_target(self) -> bytes:
        return name_from_text(self.target).lower()

    @property
    def record(self) -> ZoneRecord:
        return ZoneRecord(self.owner, ALIAS, self.ttl, name_from_text(self.target))

    @property
    def value(self) -> bytes:
        """The encoded value of the alias's setting."""
        return msgspec.json.encode(_StoredAlias(self.target, self.ttl))


def alias_setting(apex: bytes, owner: bytes = b"", view: str = "") -> str:
    """Return the name of an alias's setting or, without `owner`, the prefix for all aliases of a zone.

    The space is an unambiguous separator, because a space in a name is escaped as `\\032`.
    """
    return f"{PREFIX}{ZoneName(apex, view)} {name_to_text(owner) if owner else ''}"


def alias_owner(setting: str) -> bytes:
    """Return the owner name of the alias that is stored in a setting."""
    _, _, owner = setting.partition(" ")
    return name_from_text(owner)


def variant_aliases_prefix(apex: bytes) -> str:
    """Return a prefix of the settings that hold the aliases in all variants of a zone."""
    return f"{PREFIX}{name_to_text(apex)}."


def read_aliases(settings: Iterable[tuple[str, bytes]]) -> Iterator[Alias]:
    for name, value in settings:
        try:
            stored = msgspec.json.decode(value, type=_StoredAlias)
        except DECODE_ERRORS:
            continue  # Skip an alias that a newer version has stored in a different format.
        zone, _, owner = name[len(PREFIX) :].partition(" ")
        apex, view = split_view(zone)
        yield Alias(name_from_text(apex), name_from_text(owner), stored.target, stored.ttl, view)
