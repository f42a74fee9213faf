"""The cursor of a dry run, which merges buffered writes with the stored keys."""

import random
from unittest.mock import Mock

import lmdb
import pytest

from aspen.state.store.overlay import Layer
from tests.support.tiers import seeded

KEYS = [b"%03d" % number for number in range(200)]


@pytest.fixture
def stored(tmp_path):
    """Yield a transaction that has every second key."""
    with lmdb.open(str(tmp_path), sync=False) as environment, environment.begin(write=True) as txn:
        for key in KEYS[::2]:
            txn.put(key, b"stored")
        yield txn


def test_cursor_finds_the_neighbors_of_a_key(stored):
    rng = random.Random(seeded(0))
    layer = Layer(stored)
    present = set(KEYS[::2])
    for _ in range(2_000):
        key = rng.choice(KEYS)
        if rng.random() < 0.2:
            layer.put(key, b"", None)
            present.add(key)
        else:
            layer.delete(key, None)
            present.discard(key)
        start = rng.choice(KEYS)
        cursor = layer.cursor(None)
        if not cursor.set_range(start):
            cursor.last()
            assert cursor.key() == max(present, default=b"") < start
            continue
        found = cursor.key()
        assert found == min(key for key in present if key >= start)
        cursor.prev()
        assert cursor.key() == max((key for key in present if key < found), default=b"")


def test_adjacent_deletions_are_skipped_in_linear_time(stored):
    base_cursor = Mock(wraps=stored.cursor())
    layer = Layer(Mock(get=stored.get, cursor=lambda _: base_cursor))
    for key in KEYS:
        layer.delete(key, None)
    assert not any(layer.cursor(None).set_range(key) for key in KEYS)
    assert base_cursor.set_range.call_count < 2 * len(KEYS)
