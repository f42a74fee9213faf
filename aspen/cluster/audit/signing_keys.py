"""Describes changes to DNSSEC keys for the audit log.

A key ring is stored encrypted, so only the proposing node can tell what a command does to it. The description
names keys by role, tag and algorithm, all of which are public.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

import msgspec

from aspen.base.files import DECODE_ERRORS
from aspen.cluster.audit.notes import build_note, property_lines
from aspen.dns.dnssec.keys import ALGORITHMS, Role, StoredKey, ZoneKey
from aspen.dns.dnssec.rollover import KeyRing, Rollover, Stage
from aspen.dns.wire.name import name_from_text
from aspen.errors import CertificateError
from aspen.nameserver.origin_keys import SIGNED_ORIGINS
from aspen.state.audit.commands import DNSSEC, Note
from aspen.state.settings import LmdbSettings, SettingDelete, SettingPut
from aspen.state.store.environment import TableStore
from aspen.state.zones.apply import SEALED_RINGS
from aspen.state.zones.tables import ZoneTables
from aspen.zones.signing.incremental import Encryptor

SIGNING_PREFIXES: Final = (SEALED_RINGS.prefix, SIGNED_ORIGINS.prefix)
"""The prefixes of the settings that `SigningKeyNotes.for_setting` describes."""

_NO_KEYS: Final = KeyRing(())
_TRUST_STAGES: Final = {
    Stage.SETTLE: "waiting for unsigned answers to expire",
    Stage.JOIN: "waiting for the parent to publish the DS",
    Stage.LEAVE: "waiting for the parent to remove the DS",
}


class SigningKeyNotes:
    """Compares proposed key rings with those in the local replica."""

    def __init__(self, store: TableStore, encryptor: Encryptor) -> None:
        self._store = store
        self._settings = LmdbSettings(store)
        self._encryptor = encryptor

    def for_zone(self, apex: bytes, zone_id: int, sealed: bytes) -> tuple[Note, ...]:
        """Describe the replacement of a zone's keys. The result is empty if nothing of interest changes."""
        setting = SEALED_RINGS.name(zone_id)
        return _compare(apex, self._stored_ring(setting), self._open(setting, sealed))

    def for_setting(self, command: SettingPut | SettingDelete) -> tuple[Note, ...]:
        if command.name.startswith(SIGNED_ORIGINS.prefix):
            apex = name_from_text(SIGNED_ORIGINS.key(command.name))
            return (Note(DNSSEC, "signed" if isinstance(command, SettingPut) else "unsigned", apex=apex),)
        if not isinstance(command, SettingPut):
            return ()  # A ring is deleted only after its successor has been stored.
        owner = SEALED_RINGS.key(command.name)
        new = self._open(command.name, command.value)
        if owner.isdigit():
            old = self._stored_ring(command.name)
            # Finding the apex takes a scan of all zones. Skip it for keys that are only re-encrypted.
            return () if old == new else _compare(self._apex_of(int(owner)), old, new)
        # Each version of a pkarr origin's ring is a separate setting, `ORIGIN/NUMBER`.
        origin, _, _number = owner.rpartition("/")
        earlier = [key for key in SEALED_RINGS.keys(self._settings, f"{origin}/") if key <= owner]
        old = self._stored_ring(SEALED_RINGS.name(earlier[-1])) if earlier else _NO_KEYS
        return _compare(name_from_text(origin), old, new)

    def _apex_of(self, zone_id: int) -> bytes:
        with self._store.read() as txn:
            infos = ZoneTables(self._store, txn).infos()
            return next((apex for apex, info in infos if info.zone_id == zone_id), b"")

    def _stored_ring(self, setting: str) -> KeyRing:
        sealed = self._settings.get(setting)
        return _NO_KEYS if sealed is None else self._open(setting, sealed)

    def _open(self, setting: str, sealed: bytes) -> KeyRing:
        """Decrypt a ring. One that was encrypted with a lost cluster secret counts as empty."""
        try:
            return msgspec.msgpack.decode(self._encryptor.open(setting, sealed), type=KeyRing)
        except (CertificateError, *DECODE_ERRORS):
            return _NO_KEYS


def _compare(apex: bytes, old: KeyRing, new: KeyRing) -> tuple[Note, ...]:
    note = build_note(DNSSEC, _action(old, new), _describe_ring(old), _describe_ring(new), apex=apex)
    return (note,) if note.removed or note.added else ()


def _action(old: KeyRing, new: KeyRing) -> str:
    """Name the most significant difference between two rings."""
    old_incoming = {_describe_key(key) for rollover in old.rollovers for key in rollover.new_keys}
    new_incoming = {_describe_key(key) for rollover in new.rollovers for key in rollover.new_keys}
    if set(map(_describe_key, new.keys)) - set(map(_describe_key, old.keys)) - old_incoming:
        return "keys_imported" if new.has_imported_keys else "keys_created"
    if new_incoming - old_incoming:
        return "rollover_started"
    if new.rollover_at(Stage.LEAVE) and not old.rollover_at(Stage.LEAVE):
        return "unsigning_started"
    if old.rollover_at(Stage.LEAVE) and not new.rollover_at(Stage.LEAVE):
        return "unsigning_cancelled"
    if old.policy != new.policy:
        return "policy_changed"
    if _confirmations(new) > _confirmations(old):
        return "step_confirmed"
    return "rollover_finished" if old_incoming - new_incoming else "stage_changed"


def _confirmations(ring: KeyRing) -> int:
    return sum(rollover.is_confirmed for rollover in ring.rollovers)


def _describe_ring(ring: KeyRing) -> Iterator[str]:
    yield from (f"key: {_describe_key(key)}" for key in ring.keys)
    yield from map(_describe_rollover, ring.rollovers)
    policy = msgspec.structs.asdict(ring.policy)
    yield from property_lines({name: value for name, value in policy.items() if value})


def _describe_key(key: StoredKey) -> str:
    return f"{Role(key.role).name} {ZoneKey(key).tag} ({ALGORITHMS.get(key.algorithm, key.algorithm)})"


def _describe_rollover(rollover: Rollover) -> str:
    confirmation = ", confirmed by an operator" if rollover.is_confirmed else ""
    if not rollover.new_keys:
        return f"stage: {_TRUST_STAGES.get(rollover.stage, rollover.stage.name.lower())}{confirmation}"
    new_keys = " and ".join(map(_describe_key, rollover.new_keys))
    return f"rollover to {new_keys}: stage {rollover.stage.name.lower()}{confirmation}"
