"""Declares cluster settings, and gives their owners typed reads and commands.

The owner of a setting states once how it is named, encoded and described in the audit log:

    GRANTS = SettingKind("grant/", json_codec(GrantedAccess), audit=Description("grant", _describe_access))

    await proposer.propose(GRANTS.put("user:ann", access))
    access = GRANTS.get(settings, "user:ann")

Members of other versions read the same settings, so a released prefix or encoding must never change.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import KW_ONLY, dataclass
from typing import Final, NamedTuple

import msgspec

from aspen.base.files import DECODE_ERRORS
from aspen.state.settings import LmdbSettings, SettingDelete, SettingPut, SettingsSwap, settings_digest

Properties = Mapping[str, object]
"""The audit log shows each as `name: value`, with a line per item of a list. It omits empty text."""


class Codec[T](NamedTuple):
    encode: Callable[[T], bytes]
    decode: Callable[[bytes], T]


RAW: Final = Codec[bytes](bytes, bytes)
TEXT: Final = Codec[str](str.encode, lambda encoded: encoded.decode(errors="replace"))
DECIMAL: Final = Codec[int](lambda number: b"%d" % number, int)


def json_codec[T](value_type: type[T]) -> Codec[T]:
    return Codec(msgspec.json.encode, msgspec.json.Decoder(value_type).decode)


def msgpack_codec[T](value_type: type[T]) -> Codec[T]:
    return Codec(msgspec.msgpack.encode, msgspec.msgpack.Decoder(value_type).decode)


class Description[T](NamedTuple):
    """How the audit log describes the values of a setting."""

    topic: str
    describe: Callable[[T], Properties | str]
    """Returns the properties of a value, or one line about it. It must leave out all secrets."""
    apex: Callable[[T], bytes] | None = None
    """Returns the zone that a value refers to. If this is set, the zone names the object."""
    hidden_change: str = ""
    """The line that is recorded if a value changes only in a part that `describe` leaves out."""


@dataclass(frozen=True, eq=False)
class Declaration[T]:
    """What `Setting` and `SettingKind` have in common.

    `audit` and `is_bookkeeping` take effect once the declaration is listed in `aspen.node.audited_settings`.
    """

    prefix: str
    codec: Codec[T]
    _: KW_ONLY
    audit: Description[T] | None = None
    """Without this, a change is recorded by the setting's name alone, and only if somebody requested it."""
    is_bookkeeping: bool = False
    """True if changes are never recorded, because they are only side effects of a request."""
    skips_undecodable: bool = False
    """If true, a value in a newer version's format counts as missing. Otherwise, reading it raises."""

    def decode(self, encoded: bytes | None) -> T | None:
        if encoded is None:
            return None
        try:
            return self.codec.decode(encoded)
        except DECODE_ERRORS:
            if self.skips_undecodable:
                return None
            raise


class Setting[T](Declaration[T]):
    """A setting of which the cluster has only one. The prefix is its whole name."""

    @property
    def name(self) -> str:
        return self.prefix

    def get(self, settings: LmdbSettings) -> T | None:
        return self.decode(settings.get(self.prefix))

    def exists(self, settings: LmdbSettings) -> bool:
        return settings.get(self.prefix) is not None

    def put(self, value: T, *, only_if_absent: bool = False) -> SettingPut:
        return SettingPut(self.prefix, self.codec.encode(value), only_if_absent)

    def delete(self) -> SettingDelete:
        return SettingDelete(self.prefix)

    def swap(self, stored: bytes | None, value: T) -> SettingsSwap:
        """Return the command that stores `value` if the setting still equals `stored`."""
        digest = settings_digest({} if stored is None else {self.name: stored})
        return SettingsSwap(self.name, digest, ((self.name, self.codec.encode(value)),))


class SettingKind[T](Declaration[T]):
    """Settings that each hold one object. A name consists of the prefix and the object's *key*."""

    def name(self, key: str | int) -> str:
        return f"{self.prefix}{key}"

    def key(self, name: str) -> str:
        return name.removeprefix(self.prefix)

    def get(self, settings: LmdbSettings, key: str | int) -> T | None:
        return self.decode(settings.get(f"{self.prefix}{key}"))

    def exists(self, settings: LmdbSettings, key: str | int) -> bool:
        return settings.get(f"{self.prefix}{key}") is not None

    def keys(self, settings: LmdbSettings, start: str = "") -> list[str]:
        """Return the sorted keys that begin with `start`, including those of undecodable values."""
        return [self.key(name) for name in settings.under(self.prefix + start)]

    def all(self, settings: LmdbSettings) -> dict[str, T]:
        """Return the values, sorted by key."""
        return self.decode_all(settings.under(self.prefix).items())

    def decode_all(self, stored: Iterable[tuple[str, bytes]]) -> dict[str, T]:
        """Convert the names and encoded values of settings to values by key."""
        decoded = ((name, self.decode(encoded)) for name, encoded in stored)
        return {self.key(name): value for name, value in decoded if value is not None}

    def put(self, key: str | int, value: T, *, only_if_absent: bool = False) -> SettingPut:
        return SettingPut(self.name(key), self.codec.encode(value), only_if_absent)

    def restore(self, key: str, encoded: bytes) -> SettingPut:
        """Return the command that stores an earlier value again, whichever version has encoded it."""
        return SettingPut(self.name(key), encoded)

    def delete(self, key: str | int) -> SettingDelete:
        return SettingDelete(self.name(key))

    def swap(self, stored: Mapping[str, bytes], values: Mapping[str, T]) -> SettingsSwap:
        """Return the command that stores `values` if the settings under the prefix still equal `stored`."""
        encoded = tuple((self.name(key), self.codec.encode(value)) for key, value in values.items())
        return SettingsSwap(self.prefix, settings_digest(stored), encoded)
