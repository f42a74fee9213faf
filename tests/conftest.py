"""Suite-wide settings: test order, parallelism, the selection of quick tests, and shared fixtures.

A parallel run starts the slowest files first, so that no worker is left alone with one at the end. A serial
run starts with the fastest files for quick feedback. `costs.txt` lists the duration of each file. Update it
with `make test ARGS="--costs -m ''"`.
"""

import asyncio
import gc
import os
import signal
import socket
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache, partial
from pathlib import Path
from typing import Any

import pytest
import uvloop
from hypothesis import HealthCheck, settings

from tests.support import REPOSITORY
from tests.support.shared_folders import RUN_FOLDER_VARIABLE
from tests.support.sizes import FULL_SIZE
from tests.support.skips import StrictSkips

CLIENT_PROGRAMS = REPOSITORY / "build/clients/programs"
"""Where scripts/test-clients.sh puts certbot, octoDNS, Ansible and dnsviz."""
COSTS = Path(__file__).with_name("costs.txt")
LOOPS = {"uvloop": uvloop.new_event_loop, "asyncio": asyncio.new_event_loop}
INSTALLED = ("cli", "dns", "raft", "state", "http", "net")
"""The tests of commands, compiled modules, and code that depends on the event loop.

Complete nodes run from the wheel in the `long` tests, which are most of `e2e`.
"""
SLOW_FILE_S = 5.0
"""A file in those folders that takes this long runs only against the wheel. The others run twice."""
MIN_LISTED_COST_S = 3.0
"""Files that take less time than this aren't listed, and count as zero."""
COLLECTION_GC_THRESHOLD = 1_000_000
"""Importing the tests allocates millions of objects, and few of them are garbage."""

_took_s: Counter[str] = Counter()


# An example's duration depends more on the machine's load than on the code.
settings.register_profile("random", deadline=None, suppress_health_check=[HealthCheck.too_slow])
# Each run tries the same examples; `--hypothesis-profile random` tries new ones.
settings.register_profile("aspen", settings.get_profile("random"), derandomize=True)
settings.load_profile("aspen")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--costs", action="store_true", help=f"write what each file took into {COSTS.name}")
    parser.addoption("--quick", action="store_true", help=f"leave out the files that {COSTS.name} lists")
    parser.addoption("--loop", choices=LOOPS, default="uvloop", help="the event loop in http/ and net/")


def pytest_configure(config: pytest.Config) -> None:
    gc.set_threshold(COLLECTION_GC_THRESHOLD)
    if hasattr(config, "workerinput"):
        return
    os.environ["PATH"] = f"{CLIENT_PROGRAMS}{os.pathsep}{os.environ['PATH']}"
    run_folder = tempfile.TemporaryDirectory(prefix="aspen-tests-")
    config.add_cleanup(run_folder.cleanup)
    os.environ[RUN_FOLDER_VARIABLE] = run_folder.name
    if os.environ.get("STRICT_SKIPS"):
        config.pluginmanager.register(StrictSkips())


@pytest.hookimpl(optionalhook=True)
def pytest_asyncio_loop_factories(config: pytest.Config, item: pytest.Item) -> dict[str, Any]:
    """Select the event loops. Nodes run on uvloop, but an embedded node may run on any loop."""
    turns_clock = "turn_clock" in getattr(item, "fixturenames", ())  # uvloop has a clock of its own
    if turns_clock or item.path.parent.name not in ("http", "net"):
        name = "asyncio"
    elif _is_in_slow_file(item):
        name = "uvloop"
    else:
        name = config.option.loop
    return {name: LOOPS[name]}


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Return True to skip the file, or None to let other hooks decide."""
    if not config.option.quick or collection_path.suffix != ".py":
        return None
    return collection_path.relative_to(config.rootpath).as_posix() in _known_costs_s() or None


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_auto_num_workers() -> int | None:
    """Use two workers per CPU, since tests often wait. More are slower, because idle nodes use CPU too."""
    if "PYTEST_XDIST_AUTO_NUM_WORKERS" in os.environ:
        return None  # pytest-xdist reads its own variable
    processors = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    return 2 * processors


def pytest_itemcollected(item: pytest.Item) -> None:
    if item.path.parent.name not in INSTALLED:
        return
    item.add_marker("installed")
    is_whole_suite = item.config.args_source is not pytest.Config.ArgsSource.ARGS
    if is_whole_suite and _is_in_slow_file(item) and not item.get_closest_marker("source"):
        item.add_marker("long")


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if not FULL_SIZE:
        config.hook.pytest_deselected(items=[item for item in items if item.get_closest_marker("full_size")])
        items[:] = [item for item in items if not item.get_closest_marker("full_size")]
    costs_s = _known_costs_s()
    sign = -1 if hasattr(config, "workerinput") else 1
    items.sort(key=lambda item: sign * costs_s.get(_file(item.nodeid), 0))


def pytest_collection_finish(session: pytest.Session) -> None:
    """Freeze the heap as a node does, so that garbage collections don't rescan all modules and tests."""
    if hasattr(session.config, "workerinput"):  # `make mutants` has none, and must still find all functions
        gc.collect()
        gc.freeze()
    gc.set_threshold(10_000)


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    _took_s[_file(report.nodeid)] += report.duration


def pytest_sessionfinish(session: pytest.Session) -> None:
    """Update the costs, keeping the entries of files that still exist but didn't run."""
    if not session.config.option.costs or hasattr(session.config, "workerinput"):
        return
    costs_s = {**_known_costs_s(), **_took_s}
    listed = [
        (-cost_s, file)
        for file, cost_s in costs_s.items()
        if cost_s >= MIN_LISTED_COST_S and (session.config.rootpath / file).exists()
    ]
    COSTS.write_text("".join(f"{-cost_s:4.0f} {file}\n" for cost_s, file in sorted(listed)))


@cache
def _known_costs_s() -> dict[str, float]:
    lines = (line.split() for line in COSTS.read_text().splitlines())
    return {file: float(seconds) for seconds, file in lines}


def _is_in_slow_file(item: pytest.Item) -> bool:
    return _known_costs_s().get(_file(item.nodeid), 0) >= SLOW_FILE_S


def _file(nodeid: str) -> str:
    return nodeid.partition("::")[0]


class Clock:
    """`turn_clock(seconds)` advances this process's clocks, so that the event loop's timers become due.

    With `timers=False`, only the wall clock changes. Request this fixture before any that starts a node.
    """

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self._real = {"time": time.time_ns, "monotonic": time.monotonic_ns}
        self._ahead_ns = Counter[str]()
        self._stopped_ns = dict[str, int]()
        for clock in self._real:
            monkeypatch.setattr(time, clock, lambda clock=clock: self._read_ns(clock) / 1e9)
            monkeypatch.setattr(time, clock + "_ns", partial(self._read_ns, clock))

    def _read_ns(self, clock: str) -> int:
        return (self._stopped_ns.get(clock) or self._real[clock]()) + self._ahead_ns[clock]

    def __call__(self, seconds: float, *, timers: bool = True) -> None:
        self._ahead_ns.update(time=round(seconds * 1e9), monotonic=round(seconds * 1e9) * timers)

    @contextmanager
    def stopped(self) -> Iterator[None]:
        """Freeze time except for explicit advances, so that a test can hit a limit exactly without sleeping.

        The clocks stop at their next whole second, which avoids rounding errors in sums of times.
        """
        self._stopped_ns = {clock: read() for clock, read in self._real.items()}
        self._ahead_ns.update({clock: -self._read_ns(clock) % 10**9 for clock in self._real})
        handler = signal.signal(signal.SIGALRM, lambda *_: pytest.fail("it waits while the clock is stopped"))
        signal.alarm(120)  # event loop timeouts can't fire while time is frozen
        try:
            yield
        finally:
            signal.alarm(0)
            signal.signal(signal.SIGALRM, handler)
            self._stopped_ns = {}


@pytest.fixture
def turn_clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    return Clock(monkeypatch)


@pytest.fixture
def host_name(monkeypatch: pytest.MonkeyPatch) -> str:
    """A host name for this machine that works even if `/etc/hosts` is missing and `localhost` doesn't
    resolve.
    """
    return _named(monkeypatch, "127.0.0.1")


@pytest.fixture
def two_addresses(monkeypatch: pytest.MonkeyPatch) -> str:
    """A name with the addresses `::1` and `127.0.0.1`."""
    return _named(monkeypatch, "::1", "127.0.0.1")


def _named(monkeypatch: pytest.MonkeyPatch, *addresses: str) -> str:
    name = "node.example"
    asked = socket.getaddrinfo

    def resolve(host: Any, *arguments: Any, **options: Any) -> Any:
        is_asked = host == name and not options.get("flags", 0) & socket.AI_NUMERICHOST
        hosts = addresses if is_asked else [host]
        return [found for each in hosts for found in asked(each, *arguments, **options)]

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    return name
