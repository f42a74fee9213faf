"""The admission list, which records the order in which pkarr keys were added, and who sent each of them.

When the store is over capacity, the leader uses this list to choose the keys to evict. The *source* of a key
is an opaque tag for its sender. The rows are stored at the end of the table `packets_by_age`::

    0xff ‖ admission number u64 → source (6) ‖ public key (32)

Each new key appends one row, so a transaction's rows are adjacent and dirty few pages. The key's record
contains the admission number, so the row can be removed along with the record.

Later packets for the same key don't update the row. If they did, an attacker could flood the store and also
replay a victim's packet. The victim's key would then be attributed to the attacker, and be evicted.

A key without a row is never evicted. This applies to keys that were added below feature level 6, and to keys
that an operator has deleted.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from itertools import islice
from typing import Final

from aspen.base.limits.format import PKARR_SOURCE_BYTES
from aspen.state.context import ApplyContext
from aspen.state.store.environment import StoreReader

NOT_EVICTABLE: Final = 0
"""The admission number of a key without a row."""
UNKNOWN_SOURCE: Final = bytes(PKARR_SOURCE_BYTES)
"""The source of keys that weren't added by a client, such as keys found in the DHT."""
_TABLE: Final = "packets_by_age"
_PREFIX: Final = b"\xff"
_ROW_KEY: Final = struct.Struct(">cQ")


def admit(context: ApplyContext, public_key: bytes) -> int:
    """Append a new key to the list, if the command tracks sources, and return its admission number."""
    sources = context.packet_sources
    if sources is None:
        return NOT_EVICTABLE
    txn = context.txn
    table = context.store.tables[_TABLE]
    number = context.last_admission + 1
    if context.last_admission == 0:
        # This is the command's first new key, so continue from the number of the last stored row.
        cursor = txn.cursor(db=table)
        if cursor.last() and cursor.key().startswith(_PREFIX):
            number += _ROW_KEY.unpack(cursor.key())[1]
    context.last_admission = number
    source = sources.get(public_key, UNKNOWN_SOURCE)
    txn.put(_ROW_KEY.pack(_PREFIX, number), source + public_key, db=table)
    return number


def forget_admission(context: ApplyContext, number: int) -> None:
    if number != NOT_EVICTABLE:
        context.txn.delete(_ROW_KEY.pack(_PREFIX, number), db=context.store.tables[_TABLE])


class LmdbAdmissions(StoreReader):
    def pages(self, size: int) -> Iterator[list[bytes]]:
        """Yield the values of all rows, oldest first, in pages of `size` with one transaction per page."""
        start = _PREFIX
        while True:
            with self._store.read() as txn:
                cursor = txn.cursor(db=self._store.tables[_TABLE])
                # The admission rows are the last rows in the table, so no end check is needed.
                pairs = list(islice(cursor.iternext(), size)) if cursor.set_range(start) else []
            if not pairs:
                return
            yield [value for _, value in pairs]
            last_key, _ = pairs[-1]
            start = last_key + b"\0"
