"""The store's checksum: the sum of the CRCs of all its rows, which every write transaction keeps up to date.

A write adds the CRC of the new row, and subtracts that of the old row *as it was read from the file*. If the
old row was damaged, the stored sum therefore stays wrong by the same amount. Overwriting or deleting a row
doesn't hide its damage, which may have spread to other rows by then.

The sum is kept in the *seal*, a row of the table `meta`. It covers the rows as they are stored, including the
renewal journal, so it differs between members. It is no part of a state hash, a snapshot or a backup.

Versions up to 0.4.0 ignore the seal. It names the transaction and the folder in which it was written, which
shows whether such a version has written to the store since, or has compacted it.
"""

from __future__ import annotations

import struct
from typing import Any, Final, NamedTuple

from zlib_ng import zlib_ng

META_SEAL: Final = b"seal"
SUM_MODULUS: Final = 1 << 56
"""Sums wrap around at this value, so that compiled code can keep them in machine words."""

LOST_NOTHING: Final = 0
LOST_ROWS: Final = 1
LOST_EVERYTHING: Final = 2

_SEAL: Final = struct.Struct(">QIQQB")
_crc32: Final[Any] = zlib_ng.crc32


class Seal(NamedTuple):
    txn_id: int
    folder_id: int
    data_sum: int
    """The sum over all tables except `meta`."""
    meta_sum: int
    """The sum over the other rows of `meta`. It is separate because a node must not start with wrong ones."""
    loss: int
    """What was left behind when this store was salvaged from a damaged one."""


EMPTY_SEAL: Final = Seal(0, 0, 0, 0, LOST_NOTHING)


def folder_id(folder: str) -> int:
    return zlib_ng.crc32(folder.encode())


def _with_crc(fields: bytes) -> bytes:
    return fields + zlib_ng.crc32(fields).to_bytes(4, "big")


def decode_seal(stored: bytes | None) -> Seal | None:
    """Return None if the seal is missing or damaged."""
    if stored is None or len(stored) < _SEAL.size or stored != _with_crc(stored[: _SEAL.size]):
        return None
    return Seal(*_SEAL.unpack_from(stored))


def is_outdated(stored: bytes | None, txn_id: int, folder: str) -> bool:
    """Return True if the last writer didn't maintain the seal. A damaged seal isn't outdated."""
    seal = decode_seal(stored)
    if seal is None:
        return stored is None
    return seal.txn_id != txn_id or seal.folder_id != folder_id(folder)


def row_checksum(key: bytes, value: bytes) -> int:
    # Starting from the key's length notices a byte that has moved between the key and the value.
    checksum: int = _crc32(value, _crc32(key, len(key)))
    return checksum


def sum_meta_rows(rows: dict[bytes, bytes]) -> int:
    return sum(row_checksum(key, value) for key, value in rows.items() if key != META_SEAL) % SUM_MODULUS


def is_meta_intact(rows: dict[bytes, bytes]) -> bool:
    """Return True if the rows of the table `meta` match the seal among them."""
    seal = decode_seal(rows.get(META_SEAL))
    return seal is not None and seal.meta_sum == sum_meta_rows(rows)


class SummingTxn:
    """An LMDB write transaction that keeps the sums up to date. Don't write through its cursors."""

    def __init__(self, txn: Any, meta: Any) -> None:
        self.get: Any = txn.get
        self.cursor: Any = txn.cursor
        self.stat: Any = txn.stat
        self.id: Any = txn.id
        self._txn = txn
        self._meta = meta
        # If the seal is damaged, the sums start from zero and so remain wrong.
        seal = decode_seal(txn.get(META_SEAL, None, meta)) or EMPTY_SEAL
        self.data_sum = seal.data_sum
        self.meta_sum = seal.meta_sum
        self._loss = seal.loss
        self._has_changed = False

    def put(self, key: bytes, value: bytes, *, db: Any, overwrite: bool = True, append: bool = False) -> bool:
        old: bytes | None = None
        if overwrite and not append:
            old = self._txn.replace(key, value, db)
        elif not self._txn.put(key, value, True, overwrite, append, db):
            return False
        difference = row_checksum(key, value)
        if old is not None:
            difference -= row_checksum(key, old)
        self._add(db, key, difference)
        return True

    def delete(self, key: bytes, *, db: Any) -> bool:
        old: bytes | None = self._txn.pop(key, db)
        if old is None:
            return False
        self._add(db, key, -row_checksum(key, old))
        return True

    def drop(self, db: Any, *, delete: bool) -> None:
        for key, value in self._txn.cursor(db):
            self._add(db, key, -row_checksum(key, value))
        self._txn.drop(db, delete)
        self._has_changed = True

    def _add(self, db: Any, key: bytes, difference: int) -> None:
        self._has_changed = True
        if db is not self._meta:
            self.data_sum += difference
        elif key != META_SEAL:
            self.meta_sum += difference

    def reseal(self, data_sum: int, meta_sum: int, loss: int) -> None:
        """Replace the values that the seal will record."""
        self.data_sum = data_sum
        self.meta_sum = meta_sum
        self._loss = loss
        self._has_changed = True

    def write_seal(self, folder: str) -> None:
        """Store the sums, unless nothing has changed. Call this just before the commit."""
        if self._has_changed:
            data_sum = self.data_sum % SUM_MODULUS
            meta_sum = self.meta_sum % SUM_MODULUS
            fields = _SEAL.pack(self._txn.id(), folder_id(folder), data_sum, meta_sum, self._loss)
            self._txn.put(META_SEAL, _with_crc(fields), db=self._meta)
