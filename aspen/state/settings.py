"""Cluster-wide settings: small named values that are replicated to every member.

They hold shared secrets (for DNS cookies, TSIG keys and certificates) and switches that apply to all nodes.
The format of each value is defined by the module that owns its name.
"""

from __future__ import annotations

from typing import Any, Final

import msgspec

from aspen.errors import CommandError
from aspen.limits.format import SETTING_NAME_BYTES, SETTING_VALUE_BYTES
from aspen.state.apply import ApplyContext
from aspen.state.store.environment import StoreReader, TableStore, pairs_under


class SettingPut(msgspec.Struct, frozen=True, tag=60, array_like=True, forbid_unknown_fields=True):
    name: str
    value: bytes
    only_if_absent: bool = False
    """If true, an existing value is kept. When several members propose a secret, the first one wins."""


class SettingDelete(msgspec.Struct, frozen=True, tag=61, array_like=True, forbid_unknown_fields=True):
    name: str


SettingCommand = SettingPut | SettingDelete


class SettingResult(msgspec.Struct, frozen=True):
    changed: bool


def validate_setting_command(command: SettingCommand) -> None:
    """Check a command against the limits. Raises `CommandError`."""
    if not 1 <= len(command.name.encode()) <= SETTING_NAME_BYTES:
        raise CommandError(f"a setting's name must be 1 to {SETTING_NAME_BYTES} bytes")
    if isinstance(command, SettingPut) and len(command.value) > SETTING_VALUE_BYTES:
        raise CommandError(f"a setting's value must be at most {SETTING_VALUE_BYTES} bytes")


def apply_setting(context: ApplyContext, command: SettingCommand) -> SettingResult:
    name = command.name.encode()
    table = context.store.tables["settings"]
    if isinstance(command, SettingPut):
        changed = context.txn.put(name, command.value, overwrite=not command.only_if_absent, db=table)
    else:
        changed = context.txn.delete(name, db=table)
    context.dns_changed |= changed
    return SettingResult(changed)


HANDLERS: Final[dict[type, Any]] = {SettingPut: apply_setting, SettingDelete: apply_setting}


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
            pairs = pairs_under(txn, self._store.tables["settings"], prefix.encode())
            return {name.decode(): value for name, value in pairs}

    def any_under(self, prefix: str) -> bool:
        """Return True if any setting's name starts with `prefix`."""
        start = prefix.encode()
        with self._store.read() as txn:
            cursor = txn.cursor(db=self._store.tables["settings"])
            return bool(cursor.set_range(start)) and bytes(cursor.key()).startswith(start)
