"""Leases: a time to live that any number of keys share, and that clients renew.

::

    leases             lease → ttl ms, log index and time of the last renewal, number of keys, flags
    lease_keys         lease ‖ key → –
    leases_by_renewal  log index of the last renewal ‖ lease → –

The state doesn't say when a lease ends, only at which log index it was last renewed. The leader counts the
time since then (`aspen.kv.lease_expiry`).

A lease's number is the log index of its grant. It is never reused and grows, so it is a fencing token too.

Ending a lease deletes its keys. If they are more than one command may delete, it takes several commands;
until the last of them the lease is *ending* and accepts neither keys nor renewals.
"""

from __future__ import annotations

import struct
from itertools import islice
from typing import Final, NamedTuple

from aspen.limits import format
from aspen.state.apply import ApplyContext
from aspen.state.kv import commands as kv
from aspen.state.kv.revisions import U64, KvWriter, read_state, refused
from aspen.state.store.environment import StoreReader, TableStore, Txn, pairs_under

_LEASE: Final = struct.Struct(">QQQQB")
OWN: Final = 1
"""Created by the `ttl_ms` of a write; removed with its last key."""
_ENDING: Final = 2


class KvLease(NamedTuple):
    lease: int
    ttl_ms: int
    renewed_index: int
    renewed_at_ms: int
    """By the clock of the leader at that time."""
    keys: int
    flags: int

    @property
    def ending(self) -> bool:
        return bool(self.flags & _ENDING)


def read_lease(store: TableStore, txn: Txn, lease: int) -> KvLease | None:
    value = txn.get(U64.pack(lease), db=store.tables["leases"])
    return None if value is None else KvLease(lease, *_LEASE.unpack(value))


def _put(context: ApplyContext, lease: KvLease) -> None:
    context.txn.put(U64.pack(lease.lease), _LEASE.pack(*lease[1:]), db=context.store.tables["leases"])


def _renewal_key(lease: KvLease) -> bytes:
    return U64.pack(lease.renewed_index) + U64.pack(lease.lease)


def _remove(context: ApplyContext, lease: KvLease) -> None:
    tables = context.store.tables
    context.txn.delete(U64.pack(lease.lease), db=tables["leases"])
    context.txn.delete(_renewal_key(lease), db=tables["leases_by_renewal"])


def _renew(context: ApplyContext, lease: KvLease, flags: int) -> None:
    table = context.store.tables["leases_by_renewal"]
    context.txn.delete(_renewal_key(lease), db=table)
    renewed = lease._replace(renewed_index=context.index, renewed_at_ms=context.time_ms, flags=flags)
    context.txn.put(_renewal_key(renewed), b"", db=table)
    _put(context, renewed)


def grant(context: ApplyContext, ttl_ms: int, flags: int = 0) -> int | None:
    """The number of a new lease; None if there are too many."""
    store, txn = context.store, context.txn
    if txn.stat(store.tables["leases"])["entries"] >= format.LEASES:
        return None
    lease = KvLease(context.index, ttl_ms, context.index, context.time_ms, 0, flags)
    _put(context, lease)
    txn.put(_renewal_key(lease), b"", db=store.tables["leases_by_renewal"])
    return lease.lease


def takes_keys(context: ApplyContext, lease: int) -> bool:
    found = read_lease(context.store, context.txn, lease)
    return found is not None and not found.ending


def move_to_lease(context: ApplyContext, key: bytes, old: int, new: int) -> None:
    """Move a key from one lease to another; 0 is none."""
    if old == new:
        return
    tables, txn = context.store.tables, context.txn
    if old and (lease := read_lease(context.store, txn, old)) is not None:
        txn.delete(U64.pack(old) + key, db=tables["lease_keys"])
        left = lease._replace(keys=lease.keys - 1)
        if not left.keys and left.flags & OWN:
            _remove(context, left)
        else:
            _put(context, left)
    if new and (lease := read_lease(context.store, txn, new)) is not None:
        txn.put(U64.pack(new) + key, b"", db=tables["lease_keys"])
        _put(context, lease._replace(keys=lease.keys + 1))


def apply_lease_grant(context: ApplyContext, command: kv.LeaseGrant) -> kv.LeaseResult | kv.KvRefused:
    if (lease := grant(context, command.ttl_ms)) is None:
        return refused(context, "too_many", f"there are {format.LEASES} leases already")
    return kv.LeaseResult(lease, command.ttl_ms, read_state(context.store, context.txn).revision)


def apply_lease_keep_alive(
    context: ApplyContext, command: kv.LeaseKeepAlive
) -> kv.LeaseResult | kv.KvRefused:
    """Renew those leases that exist. If none does, the command is refused."""
    revision = read_state(context.store, context.txn).revision
    renewed: list[int] = []
    ttl_ms = 0
    for number in command.leases:
        lease = read_lease(context.store, context.txn, number)
        if lease is not None and not lease.ending:
            _renew(context, lease, lease.flags)
            renewed.append(number)
            ttl_ms = lease.ttl_ms
    if not renewed:
        return _no_lease(context, command.leases[0])
    only = command.leases[0] if len(command.leases) == 1 else 0
    return kv.LeaseResult(only, ttl_ms if only else 0, revision, renewed=tuple(renewed))


def apply_lease_revoke(context: ApplyContext, command: kv.LeaseRevoke) -> kv.LeaseResult | kv.KvRefused:
    lease = read_lease(context.store, context.txn, command.lease)
    if lease is None:
        return _no_lease(context, command.lease)
    writer = KvWriter(context.store, context.txn)
    _end(context, writer, lease)
    return kv.LeaseResult(command.lease, 0, writer.end(), writer.changed)


def apply_lease_expire(context: ApplyContext, command: kv.LeaseExpire) -> kv.LeaseResult:
    """End leases, except those renewed after the renewal that the command names."""
    writer = KvWriter(context.store, context.txn)
    for number, renewed_index in command.leases:
        lease = read_lease(context.store, context.txn, number)
        if lease is not None and lease.renewed_index == renewed_index and not writer.deleted_enough:
            _end(context, writer, lease)
    return kv.LeaseResult(0, 0, writer.end(), writer.changed)


def _end(context: ApplyContext, writer: KvWriter, lease: KvLease) -> None:
    """Delete the lease's keys, as many as one command may, then the lease itself."""
    tables, txn = context.store.tables, context.txn
    prefix = U64.pack(lease.lease)
    cursor = txn.cursor(db=tables["lease_keys"])
    keys = lease.keys
    while cursor.set_range(prefix) and cursor.key().startswith(prefix):
        if writer.deleted_enough:
            # The leader finds it among new renewals, and proposes to end the rest.
            _renew(context, lease._replace(keys=keys), lease.flags | _ENDING)
            return
        lease_key = cursor.key()
        key = lease_key[U64.size :]
        txn.delete(lease_key, db=tables["lease_keys"])
        keys -= 1
        stored = writer.stored(key)
        if stored is not None:
            writer.delete(key, stored)
    _remove(context, lease)


def _no_lease(context: ApplyContext, lease: int) -> kv.KvRefused:
    reason = f"there is no lease {lease}: never granted, expired or revoked"
    return refused(context, "lease_not_found", reason)


class LmdbLeases(StoreReader):
    def get(self, lease: int) -> KvLease | None:
        with self._store.read() as txn:
            return read_lease(self._store, txn, lease)

    def keys(self, lease: int, limit: int) -> list[bytes]:
        """The first keys of a lease, in order."""
        with self._store.read() as txn:
            pairs = pairs_under(txn, self._store.tables["lease_keys"], U64.pack(lease))
            return [key[U64.size :] for key, _ in islice(pairs, limit)]

    def after(self, lease: int, limit: int) -> list[KvLease]:
        """Leases in the order of their grants, after `lease`."""
        with self._store.read() as txn:
            pairs = pairs_under(txn, self._store.tables["leases"], start=U64.pack(lease + 1))
            return [KvLease(*U64.unpack(key), *_LEASE.unpack(value)) for key, value in islice(pairs, limit)]

    def renewed_after(self, index: int, limit: int) -> list[KvLease]:
        """Leases in the order of their last renewals, after a log index.

        All renewals of one index come together, so there may be more than `limit`.
        """
        found: list[KvLease] = []
        with self._store.read() as txn:
            table = self._store.tables["leases_by_renewal"]
            for key, _ in pairs_under(txn, table, start=U64.pack(index + 1)):
                lease = read_lease(self._store, txn, U64.unpack_from(key, U64.size)[0])
                if lease is not None:
                    if len(found) >= limit and found[-1].renewed_index != lease.renewed_index:
                        break
                    found.append(lease)
        return found
