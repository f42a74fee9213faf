"""The store after a power cut: whole, and no older than what was synced last."""

import os
import random
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from aspen.errors import StorageError
from aspen.raft.core.messages import Entry, HardState
from aspen.raft.node import storage
from aspen.raft.node.storage import RaftStorage
from aspen.services.offline import compact_store
from aspen.state.store import environment as root
from aspen.state.store.environment import Store

MAP_BYTES = 64 * 1024**2
PAGE = 4_096
Pairs = dict[bytes, bytes]


class Disk:
    """Takes the place of `os` in `root`: knows what of the files is synced."""

    def __init__(self, store_path: Path) -> None:
        self._path = store_path
        self._names: dict[int, str] = {}
        self.synced: dict[str, bytes] = {}
        self.at_sync: Callable[[], None] = lambda: None

    def __getattr__(self, name: str) -> Any:
        return getattr(os, name)

    def open(self, path: Path, flags: int, mode: int = 0o777) -> int:
        descriptor = os.open(path, flags, mode)
        self._names[descriptor] = Path(path).name  # LMDB's lock file comes as text
        return descriptor

    def fdatasync(self, descriptor: int) -> None:
        self.at_sync()
        name = self._names[descriptor]
        self.synced[name] = (self._path / name).read_bytes()
        self.at_sync()

    def image(self, into: Path, dice: random.Random) -> None:
        """What the disk may have: each page of a file as it was synced, or as it was written since."""
        newer = dice.choice((0.0, 0.1, 0.5, 0.9, 1.0))
        shutil.copytree(self._path, into, ignore=shutil.ignore_patterns("lock.mdb"))
        for name in {"data.mdb", "root"} & {path.name for path in into.iterdir()}:
            before, now = self.synced.get(name, b""), (into / name).read_bytes()
            pages = [
                (now if dice.random() < newer else before)[at : at + PAGE].ljust(PAGE, b"\0")
                for at in range(0, max(len(before), len(now)), PAGE)
            ]
            (into / name).write_bytes(b"".join(pages))


def pairs_of(store: Store) -> Pairs:
    with store.read() as txn:
        return dict(txn.cursor(db=store.tables["kv"]))


def change(store: Store, dice: random.Random, pairs: Pairs) -> None:
    """A transaction that adds, replaces and removes pairs, small and large, so that pages are used again."""
    with store.write() as txn:
        for _ in range(dice.randrange(1, 30)):
            key = b"%03d" % dice.randrange(200)
            if dice.random() < 0.3:
                txn.delete(key, db=store.tables["kv"])
                pairs.pop(key, None)
            else:
                pairs[key] = dice.randbytes(dice.choice((5, 200, 1_500, 9_000)))
                txn.put(key, pairs[key], db=store.tables["kv"])


def open_image(image: Path) -> Store:
    data_dir = image.with_name("after a power cut")
    shutil.rmtree(data_dir, ignore_errors=True)
    data_dir.mkdir()
    image.rename(data_dir / "state-1")
    (data_dir / "current").write_text("state-1\n")
    return Store.open(data_dir, map_bytes=MAP_BYTES)


@pytest.mark.parametrize("seed", range(6))
def test_power_cuts_at_any_time(seed, tmp_path, monkeypatch):
    dice, disk = random.Random(seed), Disk(tmp_path / "node" / "state-1")
    monkeypatch.setattr("aspen.limits.STORE_SYNC_MS", 1e9)  # the test says when
    with monkeypatch.context() as patch:
        patch.setattr(root, "os", disk)
        store = Store.open(tmp_path / "node", map_bytes=MAP_BYTES)
        pairs: Pairs = {}
        history: list[Pairs] = [{}]
        """After each transaction."""
        synced = 0
        cuts: list[tuple[int, int]] = []

        def cut() -> None:
            disk.image(tmp_path / str(len(cuts)), dice)
            cuts.append((synced, len(history)))

        disk.at_sync = cut
        for _ in range(40):
            change(store, dice, pairs)
            history.append(dict(pairs))
            if dice.random() < 0.3:
                cut()
            if dice.random() < 0.2:
                store.sync()
                synced = len(history) - 1
        disk.at_sync = lambda: None
        store.close()
    assert len(cuts) > 20
    for number, (oldest, end) in enumerate(cuts):
        store = open_image(tmp_path / str(number))
        found = pairs_of(store)
        assert found in history[oldest:end], f"cut {number}"
        change(store, dice, found)
        assert pairs_of(store) == found
        store.close()


def test_power_cuts_while_the_log_is_moved_from_lmdb(tmp_path, monkeypatch):
    dice, pairs = random.Random(1), Pairs()
    store = Store.open(tmp_path / "node", map_bytes=MAP_BYTES)
    RaftStorage(store).write(HardState(3, 1, 0), [Entry(3, 1, data=b"written")])
    for _ in range(20):
        change(store, dice, pairs)
    store.close()
    compact_store(tmp_path / "node")  # this puts it there
    disk = Disk(tmp_path / "node" / "state-2")
    disk.synced["data.mdb"] = (tmp_path / "node" / "state-2" / "data.mdb").read_bytes()
    images: list[Path] = []

    def cut() -> None:
        for _ in range(5):
            images.append(tmp_path / str(len(images)))
            disk.image(images[-1], dice)

    @contextmanager
    def write_to(environment: Any) -> Iterator[Any]:
        with root.write_to(environment) as txn:
            yield txn
        if environment.flags()["sync"]:
            disk.synced["data.mdb"] = (Path(environment.path()) / "data.mdb").read_bytes()
        cut()

    disk.at_sync = cut
    with monkeypatch.context() as patch:
        patch.setattr(root, "os", disk)
        patch.setattr(storage, "write_to", write_to)
        store = Store.open(tmp_path / "node", map_bytes=MAP_BYTES)
        RaftStorage(store)
        disk.at_sync = lambda: None
        store.close()
    assert len(images) > 20
    for image in images:
        store = open_image(image)
        assert pairs_of(store) == pairs
        log = RaftStorage(store)
        assert (log.hard_state, log.entries(1, 2, 0)[0].data) == (HardState(3, 1, 0), b"written")
        store.close()


READER = """
import sys, lmdb
environment = lmdb.open(sys.argv[1], readonly=True, max_dbs=48)
print("reads", flush=True)
sys.stdin.read()
"""


def test_a_killed_node_s_workers_are_waited_for(tmp_path, monkeypatch):
    """While they read, the pages of the moment that they read at must not be used again."""
    store = Store.open(tmp_path, map_bytes=MAP_BYTES)
    before = (store.path / "data.mdb").read_bytes()[: 2 * PAGE]
    with store.write() as txn:
        txn.put(b"k", b"v", db=store.tables["kv"])
    store.close()
    saved = (store.path / "root").read_bytes()
    after = (store.path / "data.mdb").read_bytes()
    (store.path / "data.mdb").write_bytes(before + after[2 * PAGE :])  # another moment than the one saved
    reader = subprocess.Popen(
        [sys.executable, "-c", READER, str(store.path)], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    )
    assert reader.stdin is not None
    assert reader.stdout is not None
    with reader:
        assert reader.stdout.readline() == b"reads\n"
        with monkeypatch.context() as patch:
            patch.setattr("aspen.limits.STORE_READERS_END_MS", 20)
            with pytest.raises(StorageError, match="another process still reads"):
                Store.open(tmp_path, map_bytes=MAP_BYTES)
        assert (store.path / "root").read_bytes() == saved
        reader.stdin.close()
    store = Store.open(tmp_path, map_bytes=MAP_BYTES)
    assert store.was_set_back
    assert pairs_of(store) == {b"k": b"v"}
    store.close()


def test_a_sync_that_fails_ends_all_writing(tmp_path, monkeypatch):
    monkeypatch.setattr("aspen.limits.STORE_SYNC_MS", 1)
    store = Store.open(tmp_path, map_bytes=MAP_BYTES)

    def broken(_: int) -> None:
        raise OSError(5, "Input/output error")

    with monkeypatch.context() as patch:
        patch.setattr(os, "fdatasync", broken)
        change(store, random.Random(1), {})
        assert store._root is not None
        assert store._root._thread is not None
        store._root._thread.join(30)
        with pytest.raises(StorageError, match="Input/output error"):
            change(store, random.Random(2), {})
    store.close()


def test_the_thread_ends_if_the_store_is_closed_as_it_begins_to_sync(tmp_path, monkeypatch):
    monkeypatch.setattr("aspen.limits.STORE_SYNC_MS", 1)
    store = Store.open(tmp_path, map_bytes=MAP_BYTES)
    saved = store._root
    assert saved is not None
    clear = saved._written.clear

    def clear_after_close() -> None:
        saved._closing.set()
        saved._written.set()
        clear()

    monkeypatch.setattr(saved._written, "clear", clear_after_close)
    change(store, random.Random(1), {})
    assert saved._thread is not None
    saved._thread.join(10)
    assert not saved._thread.is_alive()
    store.close()
