"""Reads a table from a file of redb, the database that iroh-dns-server uses (https://www.redb.org).

The file begins with a header that has two commit slots. The current slot points to a B-tree of table
definitions, each of which points to the B-tree of that table's rows. All integers are little-endian.

redb copies on write, so its free pages are full of replaced and deleted rows. Following the trees finds only
the current ones. The pages' checksums are XXH3, which Python lacks. Damage is instead recognized by a page
that is missing or malformed, or by a tree that doesn't have as many rows as its root says. The caller must
verify the rows themselves.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from itertools import pairwise
from typing import Final

from aspen.errors import InputError

HEADER_BYTES: Final = 320
"""The size of the header, including both commit slots. Every commit changes it."""

_MAGIC: Final = b"redb\x1a\x0a\xa9\x0d\x0a"
_FORMAT_VERSIONS: Final = (2, 3)
"""These differ in how they track free pages, which a reader doesn't need to know."""
_SLOT_OFFSETS: Final = (64, 192)
_LEAF: Final = 1
_BRANCH: Final = 2
_BRANCH_HEAD_BYTES: Final = 8
_CHECKSUM_BYTES: Final = 16
_OFFSET_BYTES: Final = 4

_LAYOUT: Final = struct.Struct("<9xB2xIII")
"""Flags, the page size, and the numbers of header pages and of data pages in a region."""
_SLOT: Final = struct.Struct("<B?6xQ16xQ")
"""The format version, whether there are tables, their root page and their number."""
_TABLE: Final = struct.Struct("<xQ?Q")
"""The number of rows, whether there is a root page, and that page."""
_PAGE_HEAD: Final = struct.Struct("<BxH")
"""The type of the page and its number of keys."""

Rows = dict[bytes, memoryview]


def read_table(file_untrusted: bytes, name: str, *, key_bytes: int) -> Rows:
    """Return a table whose keys have a fixed size, and whose values don't. Raises `InputError`."""
    if not file_untrusted.startswith(_MAGIC):
        raise InputError("it is not a redb database")
    try:
        database = _Database(memoryview(file_untrusted))
        definition = database.tables().get(name.encode())
        if definition is None:
            raise InputError(f"it has no table {name}")
        count, has_root, root = _TABLE.unpack_from(definition)
        return database.tree(root if has_root else None, count, key_bytes)
    except struct.error:
        raise _damaged("a header is incomplete") from None


def _damaged(reason: str) -> InputError:
    return InputError(f"it is damaged ({reason})")


class _Database:
    def __init__(self, file: memoryview) -> None:
        self._file = file
        flags, self._page_bytes, self._region_header_pages, data_pages = _LAYOUT.unpack_from(file)
        self._region_pages = self._region_header_pages + data_pages
        self._slot_offset = _SLOT_OFFSETS[flags & 1]

    def tables(self) -> Rows:
        version, has_root, root, count = _SLOT.unpack_from(self._file, self._slot_offset)
        if version not in _FORMAT_VERSIONS:
            raise InputError(f"it has redb's file format {version}, but only 2 and 3 are supported")
        return self.tree(root if has_root else None, count, key_bytes=None)

    def tree(self, root: int | None, expected_rows: int, key_bytes: int | None) -> Rows:
        rows: Rows = {}
        pending = [] if root is None else [root]
        visited: set[int] = set()
        while pending:
            offset, page = self._page(pending.pop())
            if offset in visited:
                raise _damaged(f"the page at byte {offset} is used twice")
            visited.add(offset)
            kind, keys = _PAGE_HEAD.unpack_from(page)
            if kind == _BRANCH:
                pending += _children(page, keys + 1)
            elif kind == _LEAF:
                rows.update(_leaf_rows(page, keys, key_bytes))
            else:
                raise _damaged(f"the page at byte {offset} is not part of a table")
        if len(rows) != expected_rows:
            raise _damaged(f"a table has {len(rows)} rows instead of {expected_rows}")
        return rows

    def _page(self, number: int) -> tuple[int, memoryview]:
        """Return a page's offset and content. A page of order n is 2^n times as large as a normal one."""
        order = number >> 59
        region = (number >> 20) & 0xFFFFF
        index = number & (0xFFFFF >> order)
        # The file's header takes one page.
        preceding_pages = 1 + region * self._region_pages + self._region_header_pages + (index << order)
        start = preceding_pages * self._page_bytes
        end = start + (self._page_bytes << order)
        if end > len(self._file):
            raise _damaged(f"it ends at byte {len(self._file)}, but a page extends to byte {end}")
        return start, self._file[start:end]


def _children(branch: memoryview, count: int) -> tuple[int, ...]:
    """A branch has the checksums of all its children, and then their page numbers."""
    return struct.unpack_from(f"<{count}Q", branch, _BRANCH_HEAD_BYTES + count * _CHECKSUM_BYTES)


def _leaf_rows(leaf: memoryview, count: int, key_bytes: int | None) -> Iterator[tuple[bytes, memoryview]]:
    """A leaf has the end offset of each key and value of variable size, then the keys, then the values."""
    stored_count = 2 * count if key_bytes is None else count
    bounds = [_PAGE_HEAD.size + stored_count * _OFFSET_BYTES]
    if key_bytes is not None:
        bounds = [bounds[0] + position * key_bytes for position in range(count + 1)]
    bounds += struct.unpack_from(f"<{stored_count}I", leaf, _PAGE_HEAD.size)
    if bounds != sorted(bounds) or bounds[-1] > len(leaf):
        raise _damaged("the rows of a page don't fit into it")
    fields = [leaf[start:end] for start, end in pairwise(bounds)]
    return zip(map(bytes, fields[:count]), fields[count:], strict=True)
