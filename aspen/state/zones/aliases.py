"""The storage format of ALIAS records. Each is a setting named `alias/<zone> <name>`.

For an ALIAS in a variant, the zone is written with its view, as in `example.com..internal`.

`aspen.zones.aliases.reader` explains how they work.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import lru_cache
from typing import Final

import msgspec

from aspen.base.limits import ALIASES, SETTING_NAME_BYTES
from aspen.dns.wire.message import ALIAS
from aspen.dns.wire.name import name_from_text, name_to_text
from aspen.dns.zones.rules import ZoneRecord
from aspen.dns.zones.variant_name import ZoneName, split_view
from aspen.state.alias_index import ALIAS_PREFIX, AliasIndex
from aspen.state.setting_kinds import SettingKind, json_codec
from aspen.state.settings import LmdbSettings, SettingDelete, SettingPut
from aspen.state.store.environment import TableStore, Txn


class _StoredAlias(msgspec.Struct, frozen=True, omit_defaults=True):
    target: str
    ttl: int
    approved: tuple[str, ...] = ()
    """Older versions ignore this field."""


STORED_ALIASES: Final = SettingKind(
    ALIAS_PREFIX.decode(), json_codec(_StoredAlias), is_bookkeeping=True, skips_undecodable=True
)
"""The audit log records an ALIAS with the change to its zone."""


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
    approved: tuple[str, ...] = ()
    """The other zones whose addresses it may publish (see `aspen.zones.aliases.resolution`)."""

    @property
    def setting(self) -> str:
        return alias_setting(self.apex, self.owner, self.view)

    @property
    def canonical_target(self) -> bytes:
        return name_from_text(self.target).lower()

    @property
    def record(self) -> ZoneRecord:
        return ZoneRecord(self.owner, ALIAS, self.ttl, name_from_text(self.target))

    def put(self) -> SettingPut:
        key = _alias_key(self.apex, self.owner, self.view)
        return STORED_ALIASES.put(key, _StoredAlias(self.target, self.ttl, self.approved))

    def delete(self) -> SettingDelete:
        return alias_deletion(self.apex, self.owner, self.view)


def alias_deletion(apex: bytes, owner: bytes, view: str) -> SettingDelete:
    return STORED_ALIASES.delete(_alias_key(apex, owner, view))


def alias_setting(apex: bytes, owner: bytes = b"", view: str = "") -> str:
    """Return the name of an alias's setting or, without `owner`, the prefix for all aliases of a zone."""
    return STORED_ALIASES.name(_alias_key(apex, owner, view))


def _alias_key(apex: bytes, owner: bytes, view: str) -> str:
    # The space is an unambiguous separator, because a space in a name is escaped as `\032`.
    return f"{ZoneName(apex, view)} {name_to_text(owner) if owner else ''}"


def alias_owner(setting: str) -> bytes:
    """Return the owner name of the alias that is stored in a setting."""
    _, _, owner = setting.partition(" ")
    return name_from_text(owner)


def variant_aliases_prefix(apex: bytes) -> str:
    """Return a prefix of the settings that hold the aliases in all variants of a zone."""
    return STORED_ALIASES.name(f"{name_to_text(apex)}.")


def get_alias(store: TableStore, txn: Txn, apex: bytes, owner: bytes, view: str) -> Alias | None:
    """Return the alias that a zone or variant itself has at a name."""
    name = alias_setting(apex, owner, view)
    value = txn.get(name.encode(), db=store.tables["settings"]) if len(name) <= SETTING_NAME_BYTES else None
    return None if value is None else _read_alias(name, value)


def aliases_with_targets(settings: LmdbSettings, targets: Iterable[str]) -> Iterator[Alias]:
    """Return the aliases of all zones whose target is one of these absolute names."""
    with settings.store.read() as txn:
        stored = AliasIndex(settings.store, txn).with_targets({target.lower() for target in targets})
    return read_aliases(stored)


def read_aliases(settings: Iterable[tuple[str, bytes]]) -> Iterator[Alias]:
    for name, value in settings:
        if (alias := _read_alias(name, value)) is not None:
            yield alias


@lru_cache(maxsize=2 * ALIASES)
def _read_alias(name: str, value: bytes) -> Alias | None:
    """Parse a setting. This is cached, because several stages of an edit read all aliases of the zone."""
    stored = STORED_ALIASES.decode(value)
    if stored is None:
        return None
    zone, _, owner = STORED_ALIASES.key(name).partition(" ")
    apex, view = split_view(zone)
    return Alias(
        name_from_text(apex), name_from_text(owner), stored.target, stored.ttl, view, stored.approved
    )
