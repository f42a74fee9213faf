"""How an ALIAS is stored: as the setting `alias/<zone> <name>` (`aspen.zones.edit.aliases`)."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

import msgspec

from aspen.base.files import UNDECODABLE
from aspen.dns.wire.message import ALIAS
from aspen.dns.wire.name import name_from_text, name_to_text
from aspen.dns.zones.rules import ZoneRecord

PREFIX: Final = "alias/"


class _Stored(msgspec.Struct, frozen=True):
    target: str
    ttl: int


class Alias(msgspec.Struct, frozen=True):
    apex: bytes
    """Of the zone that it was written into. There may be another one below it that has the owner, too."""
    owner: bytes
    """Folded wire name."""
    target: str
    """Absolute."""
    ttl: int
    """Maximum TTL of the addresses."""

    @property
    def folded_target(self) -> bytes:
        return name_from_text(self.target).lower()

    @property
    def record(self) -> ZoneRecord:
        return ZoneRecord(self.owner, ALIAS, self.ttl, name_from_text(self.target))

    @property
    def value(self) -> bytes:
        """Of its setting."""
        return msgspec.json.encode(_Stored(self.target, self.ttl))


def alias_setting(apex: bytes, owner: bytes = b"") -> str:
    """The setting of an alias, or the prefix of all those of a zone. A space in a name is written `\\032`."""
    return f"{PREFIX}{name_to_text(apex)} {name_to_text(owner) if owner else ''}"


def read_aliases(settings: Iterable[tuple[str, bytes]]) -> Iterator[Alias]:
    for name, value in settings:
        try:
            stored = msgspec.json.decode(value, type=_Stored)
        except UNDECODABLE:
            continue  # a later version has stored it in another form
        apex, _, owner = name[len(PREFIX) :].partition(" ")
        yield Alias(name_from_text(apex), name_from_text(owner), stored.target, stored.ttl)
