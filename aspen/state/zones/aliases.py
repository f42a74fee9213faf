"""The storage format of ALIAS records. Each is a setting named `alias/<zone> <name>`.

`aspen.zones.edit.aliases` explains how they work.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

import msgspec

from aspen.base.files import DECODE_ERRORS
from aspen.dns.wire.message import ALIAS
from aspen.dns.wire.name import name_from_text, name_to_text
from aspen.dns.zones.rules import ZoneRecord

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


def alias_setting(apex: bytes, owner: bytes = b"") -> str:
    """Return the name of an alias's setting or, without `owner`, the prefix for all aliases of a zone.

    The space is an unambiguous separator, because a space in a name is escaped as `\\032`.
    """
    return f"{PREFIX}{name_to_text(apex)} {name_to_text(owner) if owner else ''}"


def read_aliases(settings: Iterable[tuple[str, bytes]]) -> Iterator[Alias]:
    for name, value in settings:
        try:
            stored = msgspec.json.decode(value, type=_StoredAlias)
        except DECODE_ERRORS:
            continue  # Skip an alias that a newer version has stored in a different format.
        apex, _, owner = name[len(PREFIX) :].partition(" ")
        yield Alias(name_from_text(apex), name_from_text(owner), stored.target, stored.ttl)
