"""Helpers to open small on-disk stores and inspect their contents."""

from contextlib import closing

import pytest

from aspen.state.store.environment import STATE_TABLES, Store


def opened(data_dir, map_bytes=64 * 1024**2, **options):
    """Open a small store, for use as a context manager."""
    return closing(Store.open(data_dir, map_bytes=map_bytes, **options))


@pytest.fixture
def store(tmp_path):
    with opened(tmp_path) as store:
        yield store


def rows(store, names=STATE_TABLES):
    with store.read() as txn:
        return {name: dict(txn.cursor(db=store.tables[name])) for name in names}


def put(store, key, value, table="kv"):
    with store.write() as txn:
        txn.put(key, value, db=store.tables[table])
