"""Reads the B-trees of an LMDB 0.9 file without LMDB, and without trusting any byte of it.

LMDB trusts its pages: on a damaged one it may abort the process, and an unreadable sector or a short file
ends in SIGBUS. This reader uses `pread`, notes each fault, and continues with the next page. It also checks
what no cursor looks at: the keys in branch pages, which steer lookups, and the list of free pages, which
decides what the next write overwrites. (`lmdb.verify` reads only files at rest, and doesn't return the rows.)

A file starts with two *meta pages*, each of which describes one version. A version has two trees: the free
list, and a directory whose rows describe the trees of the tables. A page of a tree has a header, the offsets
of its *nodes* in key order, unused space, and then the nodes. A node in a branch page has a key and the
number of a child page. A node in a leaf has a key and a value, or the number of the value's *overflow pages*.
"""

from __future__ import annotations

import errno
import operator
import os
import struct
import sys
from collections.abc import Iterator
from typing import Final, NamedTuple

Rows = list[tuple[bytes, bytes]]

DIRECTORY: Final = "the list of tables"
FREE_LIST: Final = "the free list"

_META: Final = struct.Struct("=16xII16x48s48sQQ")
"""A meta page: magic number, format version, free list, directory, last page and transaction ID."""
META_BYTES: Final = _META.size
_FORMAT_OF_0_9: Final = (0xBEEFC0DE, 1)
_PAGE_SIZES: Final = (4_096, 8_192, 16_384, 32_768)
_META_PAGES: Final = 2
_TREE: Final = struct.Struct("=IHH24xQQ")
_MAX_DEPTH: Final = 32
_NO_PAGE: Final = 2**64 - 1
_PAGE: Final = struct.Struct("=Q2xHHH")
"""A page header: the page's own number, its type, and the start and end of its unused space."""
_OVERFLOW_PAGE: Final = struct.Struct("=12xI")
"""The header of the first overflow page of a value, which ends with the number of pages."""
_BRANCH: Final = 1
_LEAF: Final = 2
_OVERFLOW: Final = 4
_NODE: Final = struct.Struct("=IHH")
"""A node header: value size, flags and key size. In a branch, the first two fields are the child's number."""
_NODE_OVERFLOWS: Final = 1
_NODE_IS_TABLE: Final = 2
_NUMBER: Final = struct.Struct("=Q")


class Tree(NamedTuple):
    page_bytes: int
    """Set only for the free list."""
    flags: int
    depth: int
    row_count: int
    root: int


class MetaPage(NamedTuple):
    free_list: Tree
    directory: Tree
    last_page: int
    txn_id: int

    @property
    def page_bytes(self) -> int:
        return self.free_list.page_bytes


def parse_meta_page(data: bytes) -> MetaPage | None:
    """Return None unless `data` starts with a meta page of LMDB 0.9."""
    if len(data) < META_BYTES:
        return None
    magic, version, free_list, directory, last_page, txn_id = _META.unpack_from(data)
    meta = MetaPage(Tree(*_TREE.unpack(free_list)), Tree(*_TREE.unpack(directory)), last_page, txn_id)
    return meta if (magic, version) == _FORMAT_OF_0_9 and meta.page_bytes in _PAGE_SIZES else None


def newest_meta_page(data: bytes) -> MetaPage | None:
    """Return the newer of the two meta pages at the start of `data`, or None if either is invalid."""
    first = parse_meta_page(data)
    second = None if first is None else parse_meta_page(data[first.page_bytes :])
    if first is None or second is None or abs(first.txn_id - second.txn_id) > 1:
        return None
    return second if second.txn_id > first.txn_id else first


class _BadPage(Exception):
    """The message completes the phrase "page 7 …"."""


class PageReader:
    """Reads each tree of one version once. Nothing may reuse that version's pages meanwhile."""

    def __init__(self, descriptor: int, meta: MetaPage) -> None:
        self.fault = ""
        """A description of the first fault, if there was any."""
        self.incomplete: set[str] = set()
        """The trees of which some rows couldn't be read."""
        self._descriptor = descriptor
        self._meta = meta
        self._page_bytes = meta.page_bytes
        self._is_claimed = bytearray(os.fstat(descriptor).st_size // meta.page_bytes)

    def tables(self) -> dict[str, Tree]:
        tables: dict[str, Tree] = {}
        for rows in self.leaves(DIRECTORY, self._meta.directory):
            for name, record in rows:
                if len(record) == _TREE.size:
                    tables[name.decode("ascii", "replace")] = Tree(*_TREE.unpack(record))
        return tables

    def leaves(self, name: str, tree: Tree) -> Iterator[Rows]:
        """Yield the rows of a tree in key order, a page or a large value at a time."""
        row_count = 0
        if tree.root != _NO_PAGE:
            for rows in self._descend(name, tree, tree.root, 1, b"", None):
                row_count += len(rows)
                yield rows
        if row_count == tree.row_count:  # For example, an empty table has got a root.
            self.incomplete.discard(name)
        has_wrong_options = name != FREE_LIST and (tree.flags != 0 or tree.page_bytes != 0)
        has_wrong_depth = tree.root == _NO_PAGE and tree.depth != 0
        if row_count != tree.row_count or has_wrong_options or has_wrong_depth:
            self._note(f"the description of {name} doesn't match its pages")

    def check_free_list(self) -> Iterator[None]:
        """Check that no page is both free and in use, yielding between steps. Read the tables first."""
        for rows in self.leaves(FREE_LIST, self._meta.free_list):
            for _, value in rows:
                try:
                    (count,) = _NUMBER.unpack_from(value)
                    for number in struct.unpack_from(f"={count}Q", value, _NUMBER.size):
                        self._claim(number)
                except _BadPage, struct.error:
                    self._note(f"{FREE_LIST} names a page that isn't free")
            yield None

    def _note(self, fault: str) -> None:
        self.fault = self.fault or fault

    def _descend(
        self, name: str, tree: Tree, number: int, depth: int, low: bytes, high: bytes | None
    ) -> Iterator[Rows]:
        """Yield the rows below a page, to which lookups are steered for the keys in [low, high)."""
        try:
            page, page_type, offsets = self._read_page(number)
            if page_type == _LEAF:
                keys: list[bytes] = []
                for rows in self._leaf_rows(name, page, offsets):
                    keys += [key for key, _ in rows]
                    yield rows
                if depth != tree.depth or not _is_ordered(_sort_keys(name, keys), low, high):
                    self._note(f"page {number} of {name} has rows that lookups can't find")
            elif page_type == _BRANCH and depth < _MAX_DEPTH:
                children, keys = _branch_nodes(page, offsets)
                # The first child has no key of its own.
                keys = _sort_keys(name, keys[1:])
                for child, start, end in zip(children, [low, *keys], [*keys, high], strict=True):
                    yield from self._descend(name, tree, child, depth + 1, start, end)
            else:
                raise _BadPage("has the wrong type")
        except (_BadPage, struct.error) as error:
            self._note(f"page {number} of {name} {error if isinstance(error, _BadPage) else 'is malformed'}")
            self.incomplete.add(name)

    def _read_page(self, number: int) -> tuple[bytes, int, tuple[int, ...]]:
        """Return a page of a tree, its type, and the offsets of its nodes."""
        self._claim(number)
        page = self._read(number, self._page_bytes)
        own_number, page_type, unused_start, unused_end = _PAGE.unpack_from(page)
        if own_number != number or unused_start % 2 or not _PAGE.size < unused_start <= unused_end:
            raise _BadPage("has an invalid header")
        offsets = struct.unpack_from(f"={(unused_start - _PAGE.size) // 2}H", page, _PAGE.size)
        if min(offsets) != unused_end:
            raise _BadPage("is malformed")
        return page, page_type, offsets

    def _leaf_rows(self, name: str, page: bytes, offsets: tuple[int, ...]) -> Iterator[Rows]:
        usual_flags = _NODE_IS_TABLE if name == DIRECTORY else 0
        rows: Rows = []
        for offset in offsets:
            value_bytes, flags, key_bytes = _NODE.unpack_from(page, offset)
            key_at = offset + _NODE.size
            value_at = key_at + key_bytes
            end = value_at + value_bytes
            if flags == usual_flags and end <= self._page_bytes:
                rows.append((page[key_at:value_at], page[value_at:end]))
            elif flags == _NODE_OVERFLOWS:
                (number,) = _NUMBER.unpack_from(page, value_at)
                rows.append((page[key_at:value_at], self._overflow_value(number, value_bytes)))
                yield rows  # The values of one leaf can add up to hundreds of megabytes.
                rows = []
            else:
                raise _BadPage("is malformed")
        yield rows

    def _overflow_value(self, number: int, value_bytes: int) -> bytes:
        header = self._read(number, _PAGE.size)
        (page_count,) = _OVERFLOW_PAGE.unpack(header)
        size = _PAGE.size + value_bytes
        if _PAGE.unpack(header)[:2] != (number, _OVERFLOW) or size > page_count * self._page_bytes:
            raise _BadPage("refers to an invalid page")
        for claimed in range(number, number + page_count):
            self._claim(claimed)
        return self._read(number, size)[_PAGE.size :]

    def _claim(self, number: int) -> None:
        """Record that a page has an owner. This also ends any cycle."""
        if not _META_PAGES <= number <= self._meta.last_page:
            raise _BadPage("doesn't exist")
        if number < len(self._is_claimed):  # Free pages at the end may never have been written.
            if self._is_claimed[number]:
                raise _BadPage("is used twice")
            self._is_claimed[number] = True

    def _read(self, number: int, size: int) -> bytes:
        data = b""
        try:
            if number < len(self._is_claimed):
                data = os.pread(self._descriptor, size, number * self._page_bytes)
        except OSError as error:
            if error.errno not in (errno.EIO, errno.EBADMSG):
                raise  # A lack of memory, for example, says nothing about the file.
            raise _BadPage(f"can't be read ({error.strerror})") from None
        if len(data) < size:
            raise _BadPage("is beyond the end of the file, which is truncated")
        return data


def _branch_nodes(page: bytes, offsets: tuple[int, ...]) -> tuple[list[int], list[bytes]]:
    """Return the child pages and the keys of a branch page."""
    children: list[int] = []
    keys: list[bytes] = []
    used_bytes = 0
    for offset in offsets:
        low_bits, high_bits, key_bytes = _NODE.unpack_from(page, offset)
        key_at = offset + _NODE.size
        children.append(high_bits << 32 | low_bits)
        keys.append(page[key_at : key_at + key_bytes])
        used_bytes += _NODE.size + key_bytes + key_bytes % 2
    if min(offsets) + used_bytes != len(page):
        raise _BadPage("is malformed")
    return children, keys


def _sort_keys(name: str, keys: list[bytes]) -> list[bytes]:
    """Return the keys in a form that sorts as LMDB sorts them. Those of the free list are native integers."""
    if name == FREE_LIST and sys.byteorder == "little":
        return [bytes(reversed(key)) for key in keys]
    return keys


def _is_ordered(keys: list[bytes], low: bytes, high: bytes | None) -> bool:
    is_in_range = low <= keys[0] and (high is None or keys[-1] < high)
    return is_in_range and all(map(operator.lt, keys, keys[1:], strict=False))
