"""After a power cut, the store is consistent and at least as recent as its last sync."""

import os
import random
import shutil
import subprocess
import sys
import threading
import time
from contextlib import ExitStack, contextmanager
from pathlib import Path
from unittest.mock import Mock

import pytest

from aspen.errors import StorageError
from aspen.raft.core.messages import Entry, HardState
from aspen.raft.shell import storage
from aspen.raft.shell.storage import RaftStorage
from aspen.state.store import durable_root
from aspen.state.store import environment as store_environment
from tests.support.driver.stopped_node import compact
from tests.support.state.stores import opened, put, rows
from tests.support.tiers import seeds

PAGE = 4_096


class Disk:
    """Replaces `os` in `root`, and tracks which file contents have been synced."""

    def __init__(self, store_path):
        self._path = store_path
        self._names = {}
        self.synced = {}
        self.at_sync = lambda: None

    def __getattr__(self, name):
        return getattr(os, name)

    def open(self, path, flags, mode=0o777):
        descriptor = os.open(path, flags, mode)
        self._names[descriptor] = Path(path).name  # LMDB's lock file is passed as a string
        return descriptor

    def fdatasync(self, descriptor):
        self.at_sync()
        name = self._names[descriptor]
        self.synced[name] = (self._path / name).read_bytes()
        self.at_sync()

    def image(self, data_dir, dice):
        """Build a possible post-crash data directory, in which each page is either as synced or as last
        written.
        """
        newer = dice.choice((0.0, 0.1, 0.5, 0.9, 1.0))
        into = shutil.copytree(self._path, data_dir / "state-1", ignore=shutil.ignore_patterns("lock.mdb"))
        (data_dir / "current").write_text("state-1\n")
        for name in sorted({"data.mdb", "root"} & set(os.listdir(into))):
            before = self.synced.get(name, b"")
            now = (into / name).read_bytes()
            pages = [
                (now if dice.random() < newer else before)[at : at + PAGE].ljust(PAGE, b"\0")
                for at in range(0, max(len(before), len(now)), PAGE)
            ]
            (into / name).write_bytes(b"".join(pages))
        return data_dir


def change(store, dice, pairs):
    """Add, replace and remove small and large pairs in one transaction, so that pages are reused."""
    with store.write() as txn:
        for _ in range(dice.randrange(1, 30)):
            key = b"%03d" % dice.randrange(200)
            if dice.random() < 0.3:
                txn.delete(key, db=store.tables["kv"])
                pairs.pop(key, None)
            else:
                pairs[key] = dice.randbytes(dice.choice((5, 200, 1_500, 9_000)))
                txn.put(key, pairs[key], db=store.tables["kv"])


@pytest.mark.parametrize("seed", seeds(2, large=6))
def test_power_cuts_at_any_time(seed, tmp_path, monkeypatch):
    dice = random.Random(seed)
    disk = Disk(tmp_path / "node" / "state-1")
    pairs = {}
    history = [{}]
    synced = 0
    cuts = []

    def cut():
        cuts.append((disk.image(tmp_path / str(len(cuts)), dice), history[synced:]))

    monkeypatch.setattr("aspen.state.store.durable_root.STORE_SYNC_MS", 1e9)  # the test triggers each sync
    with monkeypatch.context() as patch:
        patch.setattr(durable_root, "os", disk)
        with opened(tmp_path / "node") as store:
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
    assert len(cuts) > 20
    for image, possible in cuts:
        with opened(image) as store:
            found = rows(store)["kv"]
            assert found in possible, image
            change(store, dice, found)
            assert rows(store)["kv"] == found


def test_power_cuts_while_the_log_is_moved_from_lmdb(tmp_path, monkeypatch):
    dice = random.Random(1)
    pairs = {}
    images = []
    with opened(tmp_path / "node") as store:
        RaftStorage(store).write(HardState(3, 1, 0), [Entry(3, 1, data=b"written")])
        for _ in range(20):
            change(store, dice, pairs)
    compact(tmp_path / "node")  # compaction moves the log into LMDB
    disk = Disk(tmp_path / "node" / "state-2")
    disk.synced["data.mdb"] = (tmp_path / "node" / "state-2" / "data.mdb").read_bytes()

    def cut():
        for _ in range(5):
            images.append(disk.image(tmp_path / str(len(images)), dice))

    @contextmanager
    def write_to(environment):
        with store_environment.write_to(environment) as txn:
            yield txn
        if environment.flags()["sync"]:
            disk.synced["data.mdb"] = (Path(environment.path()) / "data.mdb").read_bytes()
        cut()

    disk.at_sync = cut
    with monkeypatch.context() as patch:
        patch.setattr(durable_root, "os", disk)
        patch.setattr(storage, "write_to", write_to)
        with opened(tmp_path / "node") as store:
            RaftStorage(store)
            disk.at_sync = lambda: None
    assert len(images) > 20
    for image in images:
        with opened(image) as store:
            assert rows(store)["kv"] == pairs
            log = RaftStorage(store)
            assert (log.hard_state, log.entries(1, 2, 0)[0].data) == (HardState(3, 1, 0), b"written")


READER = "import sys, lmdb; kept = lmdb.open(sys.argv[1], readonly=True); print(flush=True); sys.stdin.read()"


def test_startup_waits_for_workers_of_a_killed_node(tmp_path, monkeypatch):
    """The pages of the snapshot that the workers are still reading must not be reused."""
    with opened(tmp_path) as store:
        put(store, b"k", b"v")
        store.sync()
        saved = (store.path / "root").read_bytes()
        put(store, b"k", b"not synced")
    (store.path / "root").write_bytes(saved)
    monkeypatch.setattr("aspen.state.store.durable_root.STORE_READERS_EXIT_MS", 20)
    command = [sys.executable, "-c", READER, store.path]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as reader:
        assert reader.stdout.readline()
        with pytest.raises(StorageError, match="another process is still reading"):
            opened(tmp_path)
        assert (store.path / "root").read_bytes() == saved
    with opened(tmp_path) as store:
        assert store.was_rolled_back
        assert rows(store)["kv"] == {b"k": b"v"}


def test_failed_sync_stops_all_writes(tmp_path, monkeypatch):

    def write_on():
        for number in range(3_000):
            put(store, b"k", b"%d" % number)
            time.sleep(0.01)

    monkeypatch.setattr("aspen.state.store.durable_root.STORE_SYNC_MS", 1)
    with opened(tmp_path) as store, monkeypatch.context() as patch:
        patch.setattr(os, "fdatasync", Mock(side_effect=OSError(5, "Input/output error")))
        with pytest.raises(StorageError, match=r"could not sync: .*Input/output error"):
            write_on()


def test_sync_thread_exits_if_the_store_closes(tmp_path, monkeypatch):
    syncing = threading.Semaphore(0)
    closing = threading.Semaphore(0)
    clear = threading.Event.clear
    join = threading.Thread.join

    def clear_after_close(event):
        syncing.release()
        closing.acquire(timeout=30)
        clear(event)

    def see_it_end(thread):
        closing.release()
        join(thread, 30)
        assert not thread.is_alive()

    monkeypatch.setattr("aspen.state.store.durable_root.STORE_SYNC_MS", 1)
    with monkeypatch.context() as patch, opened(tmp_path) as store:
        patch.setattr(threading.Event, "clear", clear_after_close)
        patch.setattr(threading.Thread, "join", see_it_end)
        put(store, b"k", b"v")
        assert syncing.acquire(timeout=30)


def test_closing_after_a_failed_switch_leaves_other_files_alone(tmp_path, monkeypatch):
    """The switch has closed the store's descriptors, and other files have taken their numbers."""
    paths = [tmp_path / f"other-{number}" for number in range(32)]
    with ExitStack() as stack:
        with opened(tmp_path / "node") as store:
            monkeypatch.setattr(store_environment, "restore_root", Mock(side_effect=OSError("failed")))
            with pytest.raises(StorageError):
                store.switch(store.next_folder())
            others = [stack.enter_context(path.open("w+b")) for path in paths]
        assert not any(os.fstat(other.fileno()).st_size for other in others)
