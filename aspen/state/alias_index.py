"""An index of the cluster's ALIAS records, so that no request has to read all of them::

    machine  "aliases"                            → count u64 ‖ version u64
    zones    "t" ‖ hash of the target ‖ setting   → (empty)
             "l" ‖ version u64                    → the setting that changed at this recent version

The first change with an `AliasLimit` creates the index. From then on, every change to the setting of an ALIAS
updates it. That command needs feature level 8, so a log that an older version can apply never has an index.
Until there is one, the cluster has few aliases, and the readers scan them.
"""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Collection, Mapping
from typing import Final, NamedTuple

import msgspec

from aspen.base.files import DECODE_ERRORS
from aspen.base.limits.format import ZONE_CHANGES
from aspen.state.store.environment import TableStore, Txn, pairs_under

ALIAS_PREFIX: Final = b"alias/"
_COUNTERS_KEY: Final = b"aliases"
_COUNTERS_FORMAT: Final = struct.Struct(">QQ")
_BY_TARGET: Final = b"t"
_VERSION_LOG: Final = b"l"
_HASH_BYTES: Final = 8


class _Counters(NamedTuple):
    aliases: int
    version: int


class _IndexedFields(msgspec.Struct):
    target: str


class AliasIndex:
    """Reads and writes the index within one transaction."""

    def __init__(self, store: TableStore, txn: Txn) -> None:
        self._txn = txn
        self._machine = store.tables["machine"]
        self._settings = store.tables["settings"]
        self._zones = store.tables["zones"]

    def count(self) -> int:
        counters = self._counters()
        return len(self._scan()) if counters is None else counters.aliases

    def excess(self, exists_after: Mapping[str, bool], limit: int) -> int:
        """Return how many of the aliases that a change adds don't fit. The keys are its settings."""
        existing = sum(self._value(name.encode()) is not None for name in exists_after)
        growth = sum(exists_after.values()) - existing
        room = max(0, limit - self.count())
        return max(0, growth - room)

    def with_targets(self, targets: Collection[str]) -> list[tuple[str, bytes]]:
        """Return the sorted settings of the aliases that have one of these lower-cased targets."""
        if self._counters() is None:
            candidates = self._scan()
        else:
            names = [
                key.removeprefix(prefix)
                for prefix in set(map(_target_prefix, targets))
                for key, _ in pairs_under(self._txn, self._zones, prefix)
            ]
            candidates = [(name, self._value(name) or b"") for name in sorted(names)]
        return [(name.decode(), value) for name, value in candidates if _target(value) in targets]

    def settings(self) -> dict[str, bytes]:
        """Return the settings of all aliases."""
        return {name.decode(): value for name, value in self._scan()}

    def version(self) -> int | None:
        """Return a counter that increases whenever an alias changes, or None if there is no index yet."""
        counters = self._counters()
        return None if counters is None else counters.version

    def changed_since(self, version: int | None) -> dict[str, bytes | None] | None:
        """Return the settings that have changed since a version, with None for those that were deleted.

        Return None if the log of versions doesn't go back that far.
        """
        current = self.version()
        if current is None or version is None or not 0 <= current - version <= ZONE_CHANGES:
            return None
        numbers = range(version + 1, current + 1)
        names = (self._txn.get(_log_key(number), db=self._zones) for number in numbers)
        return {name.decode(): self._value(name) for name in names}

    def create(self) -> None:
        """Index the existing aliases, unless that has been done."""
        if self._counters() is None:
            stored = self._scan()
            for name, value in stored:
                self._txn.put(_target_key(name, value), b"", db=self._zones)
            self._put_counters(_Counters(len(stored), version=0))

    def update(self, name: bytes, old: bytes | None, new: bytes | None) -> None:
        """Record a change to the setting of an alias. None stands for a setting that doesn't exist."""
        counters = self._counters()
        if counters is None or old == new:
            return
        count = counters.aliases
        if old is not None:
            self._txn.delete(_target_key(name, old), db=self._zones)
            count -= 1
        if new is not None:
            self._txn.put(_target_key(name, new), b"", db=self._zones)
            count += 1
        version = counters.version + 1
        self._txn.put(_log_key(version), name, db=self._zones)
        if version > ZONE_CHANGES:
            self._txn.delete(_log_key(version - ZONE_CHANGES), db=self._zones)
        self._put_counters(_Counters(count, version))

    def _counters(self) -> _Counters | None:
        value = self._txn.get(_COUNTERS_KEY, db=self._machine)
        return None if value is None else _Counters(*_COUNTERS_FORMAT.unpack(value))

    def _put_counters(self, counters: _Counters) -> None:
        self._txn.put(_COUNTERS_KEY, _COUNTERS_FORMAT.pack(*counters), db=self._machine)

    def _value(self, name: bytes) -> bytes | None:
        value: bytes | None = self._txn.get(name, db=self._settings)
        return value

    def _scan(self) -> list[tuple[bytes, bytes]]:
        return list(pairs_under(self._txn, self._settings, ALIAS_PREFIX))


def _target(value: bytes) -> str:
    """Return the lower-cased target, or an empty string for a damaged setting, which readers skip."""
    try:
        return msgspec.json.decode(value, type=_IndexedFields).target.lower()
    except DECODE_ERRORS:
        return ""


def _target_prefix(target: str) -> bytes:
    return _BY_TARGET + hashlib.sha256(target.encode()).digest()[:_HASH_BYTES]


def _target_key(name: bytes, value: bytes) -> bytes:
    return _target_prefix(_target(value)) + name


def _log_key(version: int) -> bytes:
    return _VERSION_LOG + version.to_bytes(8, "big")
