"""Cluster-wide settings: small named values that are replicated to every member.

They hold shared secrets (for DNS cookies, TSIG keys and certificates) and switches that apply to all nodes.
The module that owns a name declares the format of its value (see `aspen.state.setting_kinds`).
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from typing import Any, Final

import msgspec

from aspen.base.limits.format import SETTING_NAME_BYTES, SETTING_VALUE_BYTES
from aspen.errors import CommandError
from aspen.state.alias_index import ALIAS_PREFIX, AliasIndex
from aspen.state.context import ApplyContext
from aspen.state.store.environment import StoreReader, TableStore, Txn, pairs_under


class SettingPut(msgspec.Struct, frozen=True, tag=60, array_like=True, forbid_unknown_fields=True):
    name: str
    value: bytes
    only_if_absent: bool = False
    """If true, an existing value is kept. When several members propose a secret, the first one wins."""


class SettingDelete(msgspec.Struct, frozen=True, tag=61, array_like=True, forbid_unknown_fields=True):
    name: str


class SettingsSwap(msgspec.Struct, frozen=True, tag=62, array_like=True, forbid_unknown_fields=True):
    """Compare-and-swap: store several settings at once, unless any setting under `prefix` has changed.

    The result's `changed` is false if one has.
    """

    prefix: str
    expected_digest: bytes
    """The `settings_digest` of the settings under `prefix`, as the proposer has read them."""
    values: tuple[tuple[str, bytes], ...]
    """The names and new values."""

    def puts(self) -> list[SettingPut]:
        return [SettingPut(name, value) for name, value in self.values]


SettingCommand = SettingPut | SettingDelete | SettingsSwap


class SettingResult(msgspec.Struct, frozen=True):
    changed: bool


def settings_digest(settings: Mapping[str, bytes]) -> bytes:
    """Return the hash of some settings. It is part of the replicated format."""
    digest = hashlib.sha256()
    for name in sorted(settings):
        digest.update(hashlib.sha256(name.encode()).digest())
        digest.update(hashlib.sha256(settings[name]).digest())
    return digest.digest()


def validate_setting_command(command: SettingCommand) -> None:
    """Check a command against the limits. Raises `CommandError`."""
    name = command.prefix if isinstance(command, SettingsSwap) else command.name
    if not 1 <= len(name.encode()) <= SETTING_NAME_BYTES:
        raise CommandError(f"a setting's name must be 1 to {SETTING_NAME_BYTES} bytes")
    if isinstance(command, SettingsSwap):
        for put in command.puts():
            validate_setting_command(put)
    if isinstance(command, SettingPut) and len(command.value) > SETTING_VALUE_BYTES:
        raise CommandError(f"a setting's value must be at most {SETTING_VALUE_BYTES} bytes")


def apply_setting(context: ApplyContext, command: SettingCommand) -> SettingResult:
    if isinstance(command, SettingsSwap):
        return _apply_swap(context, command)
    name = command.name.encode()
    table = context.store.tables["settings"]
    old = context.txn.get(name, db=table)
    if isinstance(command, SettingPut):
        changed = context.txn.put(name, command.value, overwrite=not command.only_if_absent, db=table)
    else:
        changed = context.txn.delete(name, db=table)
    if name.startswith(ALIAS_PREFIX):
        AliasIndex(context.store, context.txn).update(name, old, context.txn.get(name, db=table))
    context.dns_changed |= changed
    return SettingResult(changed)


def _apply_swap(context: ApplyContext, command: SettingsSwap) -> SettingResult:
    if settings_digest(_read_under(context.store, context.txn, command.prefix)) != command.expected_digest:
        return SettingResult(changed=False)
    for put in command.puts():
        apply_setting(context, put)
    return SettingResult(changed=True)


def _read_under(store: TableStore, txn: Txn, prefix: str) -> dict[str, bytes]:
    pairs = pairs_under(txn, store.tables["settings"], prefix.encode())
    return {name.decode(): value for name, value in pairs}


HANDLERS: Final[dict[type, Any]] = dict.fromkeys((SettingPut, SettingDelete, SettingsSwap), apply_setting)


class LmdbSettings(StoreReader):
    def get(self, name: str) -> bytes | None:
        with self._store.read() as txn:
            value: bytes | None = txn.get(name.encode(), db=self._store.tables["settings"])
        return value

    @property
    def store(self) -> TableStore:
        return self._store

    def under(self, prefix: str) -> dict[str, bytes]:
        """Return all settings whose names start with `prefix`, sorted by name."""
        with self._store.read() as txn:
            return _read_under(self._store, txn, prefix)

    def any_under(self, prefix: str) -> bool:
        """Return True if any setting's name starts with `prefix`."""
        start = prefix.encode()
        with self._store.read() as txn:
            cursor = txn.cursor(db=self._store.tables["settings"])
            return bool(cursor.set_range(start)) and bytes(cursor.key()).startswith(start)
