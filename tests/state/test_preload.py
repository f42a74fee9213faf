"""The store is read into the page cache, stays there, and is locked on request."""

import ctypes
import os
import resource
import shutil
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from aspen.state.store.available_memory import available_bytes
from aspen.state.store.environment import Store, make_current
from aspen.state.store.preload import STORE_PRELOAD_SEGMENT_BYTES, Preloader
from tests.support.e2e.cluster import NodeProcess, wait_settled
from tests.support.programs import needs
from tests.support.waiting import wait_until

LIBC = ctypes.CDLL(None)
MIB = 1_048_576
SEGMENT = STORE_PRELOAD_SEGMENT_BYTES
pytestmark = needs("fincore")
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="needs CAP_IPC_LOCK")


@pytest.fixture(autouse=True)
def poll_quickly(monkeypatch):
    monkeypatch.setattr("aspen.state.store.preload.STORE_PRELOAD_POLL_MS", 10)


@pytest.fixture
def sweep_often(monkeypatch):
    monkeypatch.setattr("aspen.state.store.preload.STORE_SWEEP_MS", 50)
    monkeypatch.setattr("aspen.state.store.preload.STORE_SWEEP_IDLE_FACTOR", 0)


def grow(store: Store, mebibytes: int) -> None:
    with store.write() as txn:
        txn.put(os.urandom(8), bytes(mebibytes * MIB), db=store.tables["log"])
    store.sync()


def size(store: Store) -> int:
    return (store.path / "data.mdb").stat().st_size


def cached_bytes(folder: Path) -> int:
    command = ["fincore", "--bytes", "--noheadings", "--output", "RES", folder / "data.mdb"]
    return int(subprocess.check_output(command))


def evict(folder: Path) -> None:
    """Drop the file's pages from the cache, except those that a process has mapped."""
    with open(folder / "data.mdb", "rb") as file:
        os.fsync(file.fileno())
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def mappings(folder: Path, pid: int | str = "self") -> list[str]:
    """The entries of smaps for the file in this folder."""
    entries = Path(f"/proc/{pid}/smaps").read_text().split("VmFlags:")
    return [entry for entry in entries if str(folder / "data.mdb") in entry]


def locked_bytes(folder: Path, pid: int | str = "self") -> int:
    """The resident pages of the file's mappings that are locked."""
    fields = [dict(line.split()[:2] for line in each.splitlines()[2:]) for each in mappings(folder, pid)]
    return 1_024 * sum(int(each["Rss:"]) for each in fields if int(each["Locked:"]))


@pytest.fixture
def store(tmp_path):
    """A store slightly larger than one segment, evicted from the page cache."""
    with closing(Store.open(tmp_path / "node")) as opened:
        grow(opened, SEGMENT // MIB + 4)
        evict(opened.path)
        if cached_bytes(opened.path) > size(opened) // 2:
            pytest.skip("this file system keeps its files in memory")
        yield opened


def wait_loaded(preloader: Preloader, store: Store) -> None:
    wait_until(lambda: preloader.loaded_bytes == size(store), "the store is loaded")


def install_copy(store: Store) -> None:
    """Replace the store's directory with an uncached copy, as installing a snapshot does."""
    folder = store.next_folder()
    shutil.copytree(store.path, store.data_dir / folder)
    evict(store.data_dir / folder)
    make_current(store.data_dir, folder)
    store.switch(folder)


def test_node_preloads_its_store(tmp_path):
    with closing(Store.open(tmp_path / "node")) as store:
        grow(store, SEGMENT // MIB + 4)
    evict(store.path)
    with NodeProcess(1, store.data_dir) as node:
        wait_until(lambda: "store_preloaded" in node.log(), "the store is loaded")
        assert cached_bytes(store.path) > SEGMENT


def test_preloaded_pages_stay_mapped(store):
    with closing(Preloader(store)) as preloader:
        wait_loaded(preloader, store)
        evict(store.path)
        assert cached_bytes(store.path) == size(store)


@pytest.mark.usefixtures("sweep_often")
def test_sweep_restores_evicted_pages(store):
    madv_dontneed = 4
    with closing(Preloader(store)) as preloader:
        wait_loaded(preloader, store)
        # Unmap the pages as reclaim would, so that they can be evicted.
        for entry in mappings(store.path):
            start, end = (int(text, 16) for text in entry.splitlines()[1].split()[0].split("-"))
            assert LIBC.madvise(ctypes.c_void_p(start), ctypes.c_size_t(end - start), madv_dontneed) == 0
        evict(store.path)
        wait_until(lambda: cached_bytes(store.path) == size(store), "the pages are back")


def test_snapshot_is_preloaded(store):
    with closing(Preloader(store)) as preloader:
        wait_loaded(preloader, store)
        install_copy(store)
        wait_until(lambda: cached_bytes(store.path) == size(store), "the new file is cached")


def test_preloading_stops_at_the_available_memory(store):
    with closing(Preloader(store, available=lambda _locked: 10 * MIB)) as preloader:
        wait_until(lambda: preloader.problem, "the preloader has given up")
        assert "only 8 MiB of memory are available" in preloader.problem
        assert preloader.loaded_bytes == 0
        assert 4 * MIB < cached_bytes(store.path) < 10 * MIB


@needs_root
@pytest.mark.root
def test_lock_follows_growth(store):
    with closing(Preloader(store, lock=True)) as preloader:
        wait_loaded(preloader, store)
        grow(store, SEGMENT // MIB)
        wait_loaded(preloader, store)
        assert locked_bytes(store.path) == preloader.locked_bytes == size(store)


@needs_root
@pytest.mark.root
def test_lock_follows_a_snapshot(store):
    replaced = store.path
    with closing(Preloader(store, lock=True)) as preloader:
        wait_loaded(preloader, store)
        install_copy(store)
        wait_until(lambda: locked_bytes(store.path) == size(store), "the new file is locked")
        assert not mappings(replaced)


@needs_root
@pytest.mark.usefixtures("sweep_often")
@pytest.mark.root
def test_lock_is_released_when_memory_runs_short(store):
    memory = [1_024 * MIB]
    with closing(Preloader(store, lock=True, available=lambda _locked: memory[0])) as preloader:
        wait_loaded(preloader, store)
        memory[0] = MIB
        wait_until(lambda: preloader.problem, "the preloader has given up")
        assert locked_bytes(store.path) == 0


def with_memlock_limit(limit_bytes: int, command: list[str]) -> list[str]:
    limited = ["prlimit", f"--memlock={limit_bytes}", *command]
    if os.geteuid() != 0:
        return limited
    return ["setpriv", "--bounding-set=-ipc_lock", "--inh-caps=-ipc_lock", *limited]


OUTGROW_THE_LIMIT = """
import sys, time
from aspen.state.store import preload
from aspen.state.store.environment import Store

preload.STORE_PRELOAD_SEGMENT_BYTES = 65_536
preload.STORE_PRELOAD_POLL_MS = 10
store = Store.open(sys.argv[1])
preloader = preload.Preloader(store, lock=True)
with store.write() as txn:
    txn.put(b"large", bytes(1_000_000), db=store.tables["log"])
while not preloader.problem or preloader.loaded_bytes < 1_000_000:
    time.sleep(0.01)
print(preloader.locked_bytes, preloader.problem)
"""


@pytest.mark.root
def test_store_that_outgrows_the_memlock_limit_is_still_preloaded(tmp_path):
    command = with_memlock_limit(131_072, [sys.executable, "-c", OUTGROW_THE_LIMIT, str(tmp_path / "node")])
    output = subprocess.check_output(command, text=True, timeout=60)
    assert output.splitlines()[-1].startswith("131072 lock_store needs to lock")


@pytest.mark.root
def test_node_refuses_to_start_with_a_low_memlock_limit(tmp_path):
    node = NodeProcess(1, tmp_path / "node")
    node.settings = {"ASPEN_LOCK_STORE": "true"}
    command = with_memlock_limit(65_536, node.command())
    done = subprocess.run(command, env=node.environment(), capture_output=True, text=True, timeout=60)
    assert done.returncode == 2
    assert "needs to lock 16 MiB, but RLIMIT_MEMLOCK is 64 KiB" in done.stderr


@needs_root
@pytest.mark.root
def test_node_reports_its_locked_store(tmp_path):
    node = NodeProcess(1, tmp_path / "node")
    node.init = True
    node.settings = {"ASPEN_LOCK_STORE": "true"}
    with node:
        wait_settled(node)
        wait_until(lambda: "store_preloaded" in node.log(), "the store is loaded")
        assert locked_bytes(node.data_dir / "state-1", node.pid) > 0
        assert b"aspen_store_locked_bytes 0" not in node.request("GET", "/metrics").body
        checks = {check["name"]: check["status"] for check in node.request("GET", "/health").json["checks"]}
        assert checks["locked_memory"] == "healthy"


MEMINFO = {"proc/meminfo": "MemTotal: 9000 kB\nMemAvailable: 8000 kB\n"}
CGROUP_V2 = {
    "proc/self/cgroup": "0::/system.slice/aspen.service\n",
    "sys/fs/cgroup/system.slice/aspen.service/memory.max": "max\n",
    "sys/fs/cgroup/system.slice/memory.high": "5000\n",
    "sys/fs/cgroup/system.slice/memory.stat": "anon 1000\nfile 3000\n",
}
CGROUP_V1_CONTAINER = {
    "proc/self/cgroup": "5:cpu:/docker/1\n4:memory:/docker/1\n",
    "sys/fs/cgroup/memory/memory.limit_in_bytes": "7000\n",
    "sys/fs/cgroup/memory/memory.stat": "total_rss 500\n",
}


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        pytest.param(MEMINFO, 8_000 * 1_024, id="machine"),
        pytest.param(MEMINFO | CGROUP_V2, 4_000, id="parent cgroup"),
        pytest.param(MEMINFO | CGROUP_V1_CONTAINER, 6_500, id="container"),
        pytest.param({}, os.sysconf("SC_PHYS_PAGES") * resource.getpagesize() // 2, id="hidden meminfo"),
    ],
)
def test_available_memory(tmp_path, files, expected):
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert available_bytes(root=tmp_path) == expected
