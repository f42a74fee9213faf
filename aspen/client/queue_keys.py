"""The keys that represent places in the queue of a lock, semaphore, election or barrier.

::

    NAME/LEASE            a place with a limit of one holder; LEASE has 16 hexadecimal digits
    NAME/LEASE-2          a further place of the same session
    NAME/LEASE-00003      a place with a limit of three: a zero, and the limit in four digits
    NAME/LEASE-000032     a further such place

The limit is part of the key, so that it disappears with the last contender and the value remains the user's.
Clients that predate semaphores take any suffix of digits for a place, and never write one with a leading
zero. They therefore wait for all earlier holders of a semaphore, and their own places have a limit of one.
"""

from __future__ import annotations

import re
from typing import Final

from aspen.base.limits import KV_KEY_BYTES
from aspen.operations.kv_types import KvEntry

_LIMIT_SUFFIX: Final = re.compile(rb"-0(\d{4})\d*\Z")


def place_key(queue: bytes, lease: int, limit: int, number: int) -> bytes:
    """Return the key of a place. `number` distinguishes the places of one session, starting at 0."""
    suffix = b"0%04d" % limit if limit > 1 else b""
    if number:
        suffix += b"%d" % number
    return queue + b"%016x" % lease + (b"-" + suffix if suffix else b"")


def is_place(entry: KvEntry, prefix_length: int) -> bool:
    """Return True if the key, after its prefix, is its lease ID in hexadecimal with an optional `-NUMBER`."""
    lease_hex, _, suffix = entry.key[prefix_length:].partition(b"-")
    return entry.lease != 0 and lease_hex == b"%016x" % entry.lease and (not suffix or suffix.isdigit())


def limit_of(key: bytes) -> int:
    """Return the number of holders that the owner of a place allows."""
    found = _LIMIT_SUFFIX.search(key)
    return int(found[1]) if found else 1


def max_name_bytes(limit: int) -> int:
    """Return the length of the longest name that leaves room for a session's first place."""
    return KV_KEY_BYTES - len(place_key(b"/", lease=0, limit=limit, number=0))
