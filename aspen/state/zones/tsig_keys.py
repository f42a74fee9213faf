"""Stores TSIG keys in the cluster's replicated settings, under `tsig/<key name>`.

The stored value contains the secret, so it must never be logged or displayed.
"""

from __future__ import annotations

from typing import Final

import msgspec

from aspen.dns.wire.name import name_from_text, name_to_text
from aspen.dns.wire.tsig import ALGORITHMS, Algorithm, TsigKey
from aspen.dns.zones.tsig_keys import keys_named_by
from aspen.operations.zone_data import ZoneSettings
from aspen.state.setting_kinds import Description, Properties, SettingKind, msgpack_codec
from aspen.state.settings import LmdbSettings, SettingDelete, SettingPut

_RESTRICTED_PREFIX: Final = "limited/"


class _StoredKey(msgspec.Struct, frozen=True, array_like=True):
    algorithm: str
    """The algorithm's name, prefixed with `_RESTRICTED_PREFIX` if the key has update rules.

    Version 0.1.0 can't enforce rules. It sees the prefixed name as an unknown algorithm, so it ignores the
    key instead of treating it as unrestricted.
    """
    secret: bytes
    update_rules: tuple[str, ...] = ()
    """The key's update rules (see `aspen.dns.zones.update_rules`). Empty means unrestricted."""

    @property
    def known_algorithm(self) -> Algorithm | None:
        """The algorithm, or None if this version doesn't know it. The key then counts as missing."""
        return ALGORITHMS.get(self.algorithm.removeprefix(_RESTRICTED_PREFIX))

    def named(self, name: bytes) -> TsigKey | None:
        algorithm = self.known_algorithm
        return None if algorithm is None else TsigKey(name, algorithm, self.secret, self.update_rules)


def _describe_key(key: _StoredKey) -> Properties:
    algorithm = key.known_algorithm
    return {} if algorithm is None else {"algorithm": algorithm.text, "only": key.update_rules}


STORED_TSIG_KEYS: Final = SettingKind(
    "tsig/",
    msgpack_codec(_StoredKey),
    audit=Description("tsig_key", _describe_key, hidden_change="secret: replaced"),
)


class TsigKeys:
    """Looks up the cluster's TSIG keys. Implements `KnownTsigKeys`."""

    def __init__(self, settings: LmdbSettings) -> None:
        self.settings = settings

    def get(self, name: bytes) -> TsigKey | None:
        """Return the key with this lower-cased wire-format name, or None."""
        stored = STORED_TSIG_KEYS.get(self.settings, stored_key_name(name_to_text(name)))
        return None if stored is None else stored.named(name)

    def all(self) -> list[TsigKey]:
        """Return all keys, ordered by name."""
        stored_keys = STORED_TSIG_KEYS.all(self.settings)
        keys = (stored.named(name_from_text(name)) for name, stored in stored_keys.items())
        return [key for key in keys if key is not None]

    def missing(self, settings: ZoneSettings) -> tuple[str, ...]:
        """Return the names of the keys that a zone's settings refer to but that don't exist."""
        missing = []
        for name in keys_named_by(settings):
            stored = STORED_TSIG_KEYS.get(self.settings, stored_key_name(name))
            if stored is None or stored.known_algorithm is None:
                missing.append(name)
        return tuple(missing)


def stored_key_name(name: str) -> str:
    """Return the name under which a key is stored, which ignores case and the trailing dot."""
    return name.lower().rstrip(".") or "."


def put_key(key: TsigKey, *, only_if_absent: bool = False) -> SettingPut:
    algorithm = (_RESTRICTED_PREFIX if key.update_rules else "") + key.algorithm.text
    stored = _StoredKey(algorithm, key.secret, key.update_rules)
    name = stored_key_name(name_to_text(key.name))
    return STORED_TSIG_KEYS.put(name, stored, only_if_absent=only_if_absent)


def delete_key(name: str) -> SettingDelete:
    return STORED_TSIG_KEYS.delete(stored_key_name(name))
