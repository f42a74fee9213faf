"""Leases. A lease is a TTL that any number of keys can share, and that clients renew.

Three tables store them. `‖` means concatenation::

    leases             lease ID → TTL in ms, log index and time of the last renewal, number of keys, flags,
                       and the milliseconds spent if the lease has a checkpoint
    lease_keys         lease ID ‖ key → (empty)
    leases_by_renewal  log index of the last renewal ‖ lease ID → (empty)

The state doesn't record when a lease expires. The leader measures the time that has passed since each
renewal (`aspen.kv.lease_expiry`). Most renewals don't reach the log or these tables
(`aspen.kv.lease_keeper`).

A lease's ID is the log index of its grant. IDs increase and are never reused, so they can serve as fencing
tokens.

When a lease expires or is revoked, its keys are deleted. If there are too many keys for one command, this
takes several commands. In the meantime the lease is *ending*, and accepts neither new keys nor renewals.
"""

from __future__ import annotations

import struct
from collections.abc import Mapping, Sequence
from itertools import islice
from typing import Any, Final, NamedTuple

from aspen.base.limits import format
from aspen.state.context import ApplyContext
from aspen.state.kv import commands as kv
from aspen.state.kv.revisions import U64, KvWriter
from aspen.state.store.environment import TableStore, Txn, pairs_under

_LEASE: Final = struct.Struct(">QQQQB")
IMPLICIT: Final = 1
"""Flags a lease that was created for the `ttl_ms` of a write. It is removed when it has no keys left."""
_ENDING: Final = 2
"""Flags a lease that has expired or was revoked, but still has keys to delete."""


class KvLease(NamedTuple):
    lease: int
    ttl_ms: int
    renewed_index: int
    renewed_at_ms: int
    """The time of the last logged renewal, according to the leader at that time."""
    keys: int
    """The number of attached keys."""
    flags: int
    spent_ms: int = 0
    """The part of the TTL that had passed at the last checkpoint, or 0. A renewal resets it."""

    @property
    def is_ending(self) -> bool:
        return bool(self.flags & _ENDING)

    @property
    def unspent_ms(self) -> int:
        """The time that a leader grants the lease. An ending lease is due now, to delete its other keys."""
        return 0 if self.is_ending else self.ttl_ms - self.spent_ms


def _decode(lease: int, value: bytes) -> KvLease:
    fields = _LEASE.unpack_from(value)
    if len(value) > _LEASE.size:
        fields += U64.unpack_from(value, _LEASE.size)
    return KvLease(lease, *fields)


def read_lease(store: TableStore, txn: Txn, lease: int) -> KvLease | None:
    value = txn.get(U64.pack(lease), db=store.tables["leases"])
    return None if value is None else _decode(lease, value)


def _put(context: ApplyContext, lease: KvLease) -> None:
    lease_id, *fields, spent_ms = lease
    value = _LEASE.pack(*fields)
    if spent_ms:
        value += U64.pack(spent_ms)
    context.txn.put(U64.pack(lease_id), value, db=context.store.tables["leases"])


def _renewal_key(lease: KvLease) -> bytes:
    return U64.pack(lease.renewed_index) + U64.pack(lease.lease)


def _remove(context: ApplyContext, lease: KvLease) -> None:
    tables = context.store.tables
    context.txn.delete(U64.pack(lease.lease), db=tables["leases"])
    context.txn.delete(_renewal_key(lease), db=tables["leases_by_renewal"])


def _renew(context: ApplyContext, lease: KvLease, flags: int) -> None:
    table = context.store.tables["leases_by_renewal"]
    context.txn.delete(_renewal_key(lease), db=table)
    renewed = lease._replace(
        renewed_index=context.index, renewed_at_ms=context.time_ms, flags=flags, spent_ms=0
    )
    context.txn.put(_renewal_key(renewed), b"", db=table)
    _put(context, renewed)


def grant(context: ApplyContext, ttl_ms: int, flags: int = 0) -> int | None:
    """Create a lease and return its ID, or None if there are too many leases."""
    store = context.store
    txn = context.txn
    if txn.stat(store.tables["leases"])["entries"] >= format.LEASES:
        return None
    lease = KvLease(
        context.index, ttl_ms, renewed_index=context.index, renewed_at_ms=context.time_ms, keys=0, flags=flags
    )
    _put(context, lease)
    txn.put(_renewal_key(lease), b"", db=store.tables["leases_by_renewal"])
    return lease.lease


def is_active(context: ApplyContext, lease: int) -> bool:
    """Return True if the lease exists and isn't ending, so that keys can be attached to it."""
    record = read_lease(context.store, context.txn, lease)
    return record is not None and not record.is_ending


def move_to_lease(context: ApplyContext, key: bytes, old: int, new: int) -> None:
    """Move a key from the lease `old` to the lease `new`. 0 means no lease."""
    if old == new:
        return
    tables = context.store.tables
    txn = context.txn
    if old and (lease := read_lease(context.store, txn, old)) is not None:
        txn.delete(U64.pack(old) + key, db=tables["lease_keys"])
        remaining = lease._replace(keys=lease.keys - 1)
        if not remaining.keys and remaining.flags & IMPLICIT:
            _remove(context, remaining)
        else:
            _put(context, remaining)
    if new and (lease := read_lease(context.store, txn, new)) is not None:
        txn.put(U64.pack(new) + key, b"", db=tables["lease_keys"])
        _put(context, lease._replace(keys=lease.keys + 1))


def apply_lease_grant(
    context: ApplyContext, writer: KvWriter, command: kv.LeaseGrant
) -> kv.LeaseResult | kv.KvRefused:
    if (lease := grant(context, command.ttl_ms)) is None:
        return writer.refusal("too_many", f"there are {format.LEASES} leases already")
    return kv.LeaseResult(lease, command.ttl_ms, writer.revision)


def apply_lease_keep_alive(
    context: ApplyContext, writer: KvWriter, command: kv.LeaseKeepAlive
) -> kv.LeaseResult | kv.KvRefused:
    """Renew the leases that exist. The command fails only if none of them exists."""
    renewed: list[KvLease] = []
    for lease_id in command.leases:
        lease = read_lease(context.store, context.txn, lease_id)
        if lease is not None and not lease.is_ending:
            _renew(context, lease, lease.flags)
            renewed.append(lease)
    if not renewed:
        return _no_lease(writer, command.leases[0])
    return keep_alive_result(command, renewed, writer.revision)


def keep_alive_result(
    command: kv.LeaseKeepAlive, renewed: Sequence[KvLease], revision: int
) -> kv.LeaseResult:
    """Build the result of a renewal in which at least one lease was renewed."""
    lease_ids = tuple(lease.lease for lease in renewed)
    if len(command.leases) == 1:
        return kv.LeaseResult(renewed[0].lease, renewed[0].ttl_ms, revision, renewed=lease_ids)
    return kv.LeaseResult(lease=0, ttl_ms=0, revision=revision, renewed=lease_ids)


def apply_lease_checkpoint(
    context: ApplyContext, writer: KvWriter, command: kv.LeaseCheckpoint
) -> kv.LeaseResult:
    """Record the time that the leases have spent, except for those that have been renewed in the meantime."""
    for lease_id, renewed_index, spent_ms in command.leases:
        lease = read_lease(context.store, context.txn, lease_id)
        if lease is not None and lease.renewed_index == renewed_index and spent_ms > lease.spent_ms:
            _put(context, lease._replace(spent_ms=min(spent_ms, lease.ttl_ms)))
    return kv.LeaseResult(lease=0, ttl_ms=0, revision=writer.revision)


def clear_checkpoints(txn: Txn, tables: Mapping[str, Any]) -> None:
    """Give every lease its full TTL after a rollback, which may have lost the renewal after a checkpoint."""
    table = tables["leases"]
    checkpointed = [(key, value) for key, value in pairs_under(txn, table) if len(value) > _LEASE.size]
    for key, value in checkpointed:
        txn.put(key, value[: _LEASE.size], db=table)


def apply_lease_revoke(
    context: ApplyContext, writer: KvWriter, command: kv.LeaseRevoke
) -> kv.LeaseResult | kv.KvRefused:
    lease = read_lease(context.store, context.txn, command.lease)
    if lease is None:
        return _no_lease(writer, command.lease)
    _delete_lease_and_keys(context, writer, lease)
    changed = writer.changed
    return kv.LeaseResult(command.lease, ttl_ms=0, revision=writer.finish_revision(), changed=changed)


def apply_lease_expire(context: ApplyContext, writer: KvWriter, command: kv.LeaseExpire) -> kv.LeaseResult:
    """Expire the leases, except those that have been renewed since the leader decided to expire them."""
    for lease_id, renewed_index in command.leases:
        lease = read_lease(context.store, context.txn, lease_id)
        if lease is not None and lease.renewed_index == renewed_index and not writer.is_delete_limit_reached:
            _delete_lease_and_keys(context, writer, lease)
    changed = writer.changed
    return kv.LeaseResult(lease=0, ttl_ms=0, revision=writer.finish_revision(), changed=changed)


def _delete_lease_and_keys(context: ApplyContext, writer: KvWriter, lease: KvLease) -> None:
    """Delete the lease's keys, up to the limit for one command. If none remain, delete the lease too."""
    tables = context.store.tables
    txn = context.txn
    prefix = U64.pack(lease.lease)
    cursor = txn.cursor(db=tables["lease_keys"])
    remaining_keys = lease.keys
    while cursor.set_range(prefix) and cursor.key().startswith(prefix):
        if writer.is_delete_limit_reached:
            # Keys remain. The leader tracks leases by their renewals, so record a renewal with the ending
            # flag. The leader then proposes another command to delete the remaining keys.
            _renew(context, lease._replace(keys=remaining_keys), lease.flags | _ENDING)
            return
        lease_key = cursor.key()
        key = lease_key[U64.size :]
        txn.delete(lease_key, db=tables["lease_keys"])
        remaining_keys -= 1
        stored = writer.stored(key)
        if stored is not None:
            writer.delete(key, stored)
    _remove(context, lease)


def _no_lease(writer: KvWriter, lease: int) -> kv.KvRefused:
    return writer.refusal("lease_not_found", no_lease_reason(lease))


def no_lease_reason(lease: int) -> str:
    return f"there is no lease {lease}: never granted, expired or revoked"


class LmdbLeases:
    """Reads leases from the local replica."""

    def __init__(self, store: TableStore) -> None:
        self._store = store

    def get(self, lease: int) -> KvLease | None:
        with self._store.read() as txn:
            return read_lease(self._store, txn, lease)

    def count(self) -> int:
        with self._store.read() as txn:
            return int(txn.stat(self._store.tables["leases"])["entries"])

    def keys(self, lease: int, limit: int) -> list[bytes]:
        """Return the first `limit` keys of a lease, in key order."""
        with self._store.read() as txn:
            pairs = pairs_under(txn, self._store.tables["lease_keys"], U64.pack(lease))
            return [key[U64.size :] for key, _ in islice(pairs, limit)]

    def after(self, lease: int, limit: int) -> list[KvLease]:
        """Return up to `limit` leases whose IDs are greater than `lease`, in ID order."""
        with self._store.read() as txn:
            pairs = pairs_under(txn, self._store.tables["leases"], start=U64.pack(lease + 1))
            return [_decode(U64.unpack(key)[0], value) for key, value in islice(pairs, limit)]

    def renewed_after(self, index: int, limit: int) -> list[KvLease]:
        """Return the leases that were last renewed after the log index `index`, in order of renewal.

        Leases that were renewed at the same index are never split up, so the result may exceed `limit`.
        """
        leases: list[KvLease] = []
        with self._store.read() as txn:
            table = self._store.tables["leases_by_renewal"]
            for key, _ in pairs_under(txn, table, start=U64.pack(index + 1)):
                (lease_id,) = U64.unpack_from(key, offset=U64.size)
                lease = read_lease(self._store, txn, lease_id)
                if lease is not None:
                    if len(leases) >= limit and leases[-1].renewed_index != lease.renewed_index:
                        break
                    leases.append(lease)
        return leases
