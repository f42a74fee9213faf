"""The log loses nothing acknowledged in a power cut, whichever unsynced writes reach the disk."""

import errno
import os
import random
import shutil
from typing import NamedTuple
from unittest.mock import Mock

import pytest

from aspen.errors import StorageFull
from aspen.raft.core.messages import Entry, HardState
from aspen.raft.shell import log_files
from aspen.raft.shell.log_files import LogFiles
from tests.support.tiers import seeds

SECTOR = 512


class Disk:
    """Replaces `os` in `log_files`, passing calls through while tracking what has been synced."""

    def __init__(self, dice, cut):
        """At every step, `cut` is called with the disk contents that a power cut could leave."""
        self._dice = dice
        self._cut = cut
        self._names = {}  # keyed by file descriptor
        self._seen, self._synced = {}, {}  # the files as the process sees them, and as they are on disk
        self._listed = set()  # files whose directory entries are durable
        self._writes = {}  # each file's writes since its last sync

    def __getattr__(self, name):
        return getattr(os, name)

    def open(self, path, flags, mode=0o777):
        descriptor = os.open(path, flags, mode)
        self._names[descriptor] = path.name
        if flags & os.O_TRUNC:
            self._seen[path.name] = b""
            self._writes[path.name] = []
        return descriptor

    def pwrite(self, descriptor, data, at):
        name = self._names[descriptor]
        self._writes[name].append((at, data))
        self._seen[name] = written(self._seen[name], at, data)
        self._power_cut()
        return os.pwrite(descriptor, data, at)

    def fdatasync(self, descriptor):
        name = self._names[descriptor]
        self._synced[name] = self._seen[name]
        self._writes[name] = []
        self._power_cut()

    def sync_directory(self, _):
        self._listed = set(self._seen)
        self._power_cut()

    def unlink(self, path):
        os.unlink(path)
        del self._seen[path.name], self._writes[path.name]
        self._power_cut()

    def _power_cut(self):
        for share in (0.0, 1.0, 0.5, 0.9):
            self._cut(self._image(share))
        for name, writes in self._writes.items():
            if writes:  # the last write may be cut off at any byte
                at, data = writes[-1]
                some_bytes = data[: self._dice.randrange(1 + min(len(data), 5 * SECTOR))]
                image = self._image(0.0)
                self._cut(image | {name: written(image.get(name, b""), at, some_bytes)})

    def _image(self, share):
        """Return a disk image that has the given share of the sectors written since the last sync."""
        image = {}
        for name in sorted({*self._synced, *self._seen}):
            removed = name not in self._seen
            if (removed or name not in self._listed) and self._dice.random() < 0.5:
                continue
            data = self._synced.get(name, b"")
            for at, new in self._writes.get(name, ()):
                for start in range(0, len(new), SECTOR):
                    if self._dice.random() < share:
                        data = written(data, at + start, new[start : start + SECTOR])
            image[name] = data
        return image


def written(data, at, new):
    return data[:at].ljust(at, b"\0") + new + data[at + len(new) :]


class Log(NamedTuple):
    """A model of the log's contents, without compaction."""

    hard_state: HardState
    entries: tuple[Entry, ...]


def writes(dice):
    last = 0
    term = 1
    committed = 0
    for number in range(24):
        first = last + 1
        if dice.random() < 0.25:  # a new leader overwrites entries
            term += 1
            first = dice.randrange(committed, last + 1) + 1
        count = 0 if dice.random() < 0.2 else dice.randrange(1, 6)
        sizes = (0, 30, 700, 2_000)
        indexes = range(first, first + count)
        entries = [Entry(term, index, data=dice.randbytes(dice.choice(sizes))) for index in indexes]
        last = first + count - 1 if count else last
        committed = dice.randrange(committed, last + 1)
        yield HardState(term, number % 4, committed), entries


def holds(log, expected):
    start = log.start[0]
    there = tuple(log.entries(start + 1, log.last_index + 1))
    return log.hard_state == expected.hard_state and there == expected.entries[start:]


@pytest.mark.parametrize("seed", seeds(2, large=5))
def test_power_cuts_at_every_write(seed, tmp_path, monkeypatch):
    dice = random.Random(seed)
    model = [Log(HardState(), ())]
    acknowledged = 0
    images = []
    disk = Disk(dice, lambda image: images.append((acknowledged, len(model), image)))
    monkeypatch.setattr("aspen.raft.shell.log_files.RAFT_LOG_ALLOCATE_BYTES", 8 * SECTOR)
    monkeypatch.setattr("aspen.raft.shell.log_files.RAFT_COMPACT_ENTRIES", 12)
    monkeypatch.setattr(os, "fdatasync", lambda _: None)
    monkeypatch.setattr(os, "fsync", lambda _: None)
    with monkeypatch.context() as patch:
        patch.setattr(log_files, "os", disk)
        patch.setattr(log_files, "sync_directory", disk.sync_directory)
        (tmp_path / "log").mkdir()
        log = LogFiles(tmp_path / "log")
        for hard_state, entries in writes(dice):
            before = model[-1].entries
            kept = before[: entries[0].index - 1] if entries else before
            model.append(Log(model[-1].hard_state, kept))  # the tail is truncated before it is replaced
            model.append(Log(hard_state, (*kept, *entries)))
            defers_sync = len(model) % 4 != 1
            log.write(hard_state, entries, sync=not defers_sync)
            if defers_sync:
                log.sync()
            acknowledged = len(model) - 1
            assert holds(log, model[-1])
            log.compact(hard_state.commit, 8, 1 << 30, lambda: None)
        log.close()
    assert log.start[0] > 12
    assert len(images) > 200
    for number, (oldest, newest, image) in enumerate(images):
        folder = tmp_path / "image"
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir()
        for name, data in image.items():
            (folder / name).write_bytes(data)
        log = LogFiles(folder)
        possible = [state for state in model[oldest:newest] if holds(log, state)]
        assert possible, f"image {number}"
        assert log.start[0] <= model[oldest].hard_state.commit
        last = log.last_index
        log.write(HardState(99, 1, last), [Entry(99, last + 1)])
        log.close()
        again = LogFiles(folder)
        assert holds(again, Log(HardState(99, 1, last), (*possible[0].entries, Entry(99, last + 1))))


@pytest.mark.parametrize("later", [(Entry(2, 2),), ()], ids=["entry", "vote"])
def test_segment_that_a_full_disk_cut_short_hides_no_later_write(tmp_path, monkeypatch, later):
    pwrite = os.pwrite

    def with_room_for_one_page(descriptor, data, at):
        if at:
            raise OSError(errno.ENOSPC, "no space")
        return pwrite(descriptor, data[:4_096], at)

    log = LogFiles(tmp_path)
    log.write(HardState(1, 1, 0), [Entry(1, 1)])
    with monkeypatch.context() as patch:
        patch.setattr(os, "pwrite", with_room_for_one_page)
        log.compact(applied=0, keep_entries=0, keep_bytes=SECTOR, before_removal=Mock())
    assert len(list(tmp_path.glob("log-*"))) == 2
    expected = Log(HardState(2, 3, 1), (Entry(1, 1), *later))
    log.write(expected.hard_state, later)  # This fits into the preallocated space.
    log.close()

    log = LogFiles(tmp_path)
    assert holds(log, expected)
    log.compact(applied=0, keep_entries=0, keep_bytes=SECTOR, before_removal=Mock())
    log.close()
    assert holds(LogFiles(tmp_path), expected)


def test_pages_dropped_by_a_failed_sync_are_rewritten(tmp_path, monkeypatch):
    log = LogFiles(tmp_path)
    sync = os.fdatasync
    tries = []
    log.write(HardState(1, 1, 0), [Entry(1, 1)])

    def full(descriptor):
        tries.append(descriptor)
        if len(tries) > 2:
            return sync(descriptor)
        os.pwrite(descriptor, bytes(4_096), SECTOR * 2)  # the offset of the second record
        raise OSError(errno.ENOSPC, "no space")

    with monkeypatch.context() as patch:
        patch.setattr(os, "fdatasync", full)
        log.write(HardState(1, 1, 1), [Entry(1, 2)], sync=False)
        for _ in range(2):
            with pytest.raises(StorageFull):
                log.sync()
        log.sync()
        log.sync()  # nothing is left
    assert len(tries) == 3
    log.close()
    assert holds(LogFiles(tmp_path), Log(HardState(1, 1, 1), (Entry(1, 1), Entry(1, 2))))


def test_a_file_grows_until_there_is_room_for_another(tmp_path, monkeypatch):
    full = Mock(side_effect=OSError(errno.ENOSPC, "no space"))
    log = LogFiles(tmp_path)
    entries = tuple(Entry(1, index) for index in (1, 2, 3))
    monkeypatch.setattr("aspen.raft.shell.log_files.RAFT_COMPACT_ENTRIES", 2)
    log.write(HardState(1, 1, 2), entries[:2])
    with monkeypatch.context() as patch:
        patch.setattr(os, "pwrite", full)
        assert not log.compact(2, 0, 1 << 30, lambda: None)
    log.write(HardState(1, 1, 3), entries[2:])
    assert holds(LogFiles(tmp_path), Log(HardState(1, 1, 3), entries))
    assert log.compact(3, 0, 1 << 30, lambda: None)
    assert log.start == (3, 1)
    log.close()
