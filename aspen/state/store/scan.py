"""A scan reads every row of one version of the store, and compares the rows' sums with the seal."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from itertools import starmap
from pathlib import Path
from typing import Any, Final, NamedTuple

import lmdb

from aspen.state.store.checksum import (
    LOST_EVERYTHING,
    LOST_NOTHING,
    META_SEAL,
    SUM_MODULUS,
    Seal,
    decode_seal,
    is_meta_intact,
    row_checksum,
)
from aspen.state.store.pages import MetaPage, PageReader, Rows
from aspen.state.store.renewals.rows import JOURNAL_TABLE

# A scan reads this much of the store in one step, and then sleeps to let the event loop run.
STORE_SCAN_STEP_BYTES: Final = 131_072


class Damage(NamedTuple):
    """The verdict on a damaged store."""

    reason: str
    is_readable: bool = True
    """False if pages are broken. LMDB may then miss rows, fail, or abort the process."""
    has_lost_rows: bool = False
    """True if the store was salvaged from a file in which some rows were unreadable."""
    is_empty: bool = False
    """True if none of the replicated state was salvaged, not even the settings that control access."""


class Scan:
    """The findings of a scan. Its `read_` methods yield between short steps, and must be exhausted."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.fault = ""
        """A description of the first fault in the file's structure, if there was any."""
        self.incomplete: set[str] = set()
        """The tables of which some rows couldn't be read."""
        self.missing: set[str] = set()
        """The tables that weren't found at all."""
        self.data_sum = 0
        self.meta_rows: dict[bytes, bytes] = {}
        self.sound_bytes = 0
        """How much of the replicated tables has been read before any fault, and so is safe for a cursor."""
        self._step_bytes = 0

    @property
    def seal(self) -> Seal | None:
        return decode_seal(self.meta_rows.get(META_SEAL))

    def read_pages(self, descriptor: int, meta: MetaPage | None, names: Collection[str]) -> Iterator[None]:
        """Read the tables `names`, in order, and the free list of the version that `meta` describes."""
        if meta is None:
            self.fault = "its first pages are invalid"
            self.missing = set(names)
            return
        reader = PageReader(descriptor, meta)
        trees = reader.tables()
        self.missing = set(names) - trees.keys()
        for name in filter(trees.__contains__, names):
            for rows in reader.leaves(name, trees[name]):
                last_value_bytes = len(rows[-1][1]) if rows else 0
                size = max(meta.page_bytes, last_value_bytes)
                if not reader.fault and name != JOURNAL_TABLE:
                    self.sound_bytes += size
                yield from self._add(name, rows, size)
        yield from reader.check_free_list()
        self.fault = reader.fault
        self.incomplete = reader.incomplete

    def read_cursors(self, txn: Any, tables: dict[str, Any]) -> Iterator[None]:
        """Read the tables through LMDB, for a file in a format that `PageReader` doesn't know."""
        try:
            for name, table in tables.items():
                for key, value in txn.cursor(db=table):
                    yield from self._add(name, [(key, value)], len(key) + len(value))
        except (lmdb.CorruptedError, lmdb.PageNotFoundError) as error:
            self.fault = str(error)

    def _add(self, name: str, rows: Rows, size: int) -> Iterator[None]:
        if name == "meta":
            self.meta_rows.update(rows)
        else:
            self.data_sum = (self.data_sum + sum(starmap(row_checksum, rows))) % SUM_MODULUS
        self._step_bytes += size
        if self._step_bytes >= STORE_SCAN_STEP_BYTES:
            self._step_bytes = 0
            yield None

    def verdict(self) -> Damage | None:
        seal = self.seal
        loss = LOST_NOTHING if seal is None else seal.loss
        if self.fault:
            finding = self.fault
        elif self.missing:
            finding = f"the table {min(self.missing)} is missing"
        elif loss != LOST_NOTHING:
            finding = "it lacks rows that couldn't be salvaged from the previous file"
        elif seal is None or seal.data_sum != self.data_sum or not is_meta_intact(self.meta_rows):
            finding = "its rows don't match their checksum"
        else:
            return None
        return Damage(
            reason=f"{self.folder / 'data.mdb'} is damaged: {finding}",
            is_readable=not (self.fault or self.missing),
            has_lost_rows=loss != LOST_NOTHING,
            is_empty=loss == LOST_EVERYTHING,
        )
