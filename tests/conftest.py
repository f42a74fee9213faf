"""Suite-wide settings: tiers, time limits, test order, parallelism and shared fixtures (see README.md).

A parallel run starts the slowest files first, so that no worker is left alone with one at the end. A serial
run starts with the fastest files for quick feedback. `costs.txt` lists the duration of each file for this
purpose only. Update it with `make test-installed ARGS=--costs`.
"""

import asyncio
import gc
import os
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

import aspen
from tests.skips import AvoidableSkips
from tests.support import REPOSITORY
from tests.support.network_namespace import leave_machine_network
from tests.support.programs import SERVER_FOLDERS
from tests.support.shared_folders import RUN_FOLDER_VARIABLE
from tests.support.tiers import RUN

pytest_plugins = [
    "tests.support.compiled_constants",
    "tests.support.process_fixtures",
    "tests.support.process_state",
]

PROGRAM_FOLDERS = [REPOSITORY / "build/clients/programs", REPOSITORY / "build/nightly/programs"]
"""Where scripts/test-clients.sh and scripts/nightly-programs.sh put the programs that they install."""
COSTS = Path(__file__).with_name("costs.txt")
MIN_LISTED_COST_S = 3.0
"""Files that take less time than this aren't listed, and count as zero."""
TIME_LIMIT_S = 300
SLOW_TIME_LIMIT_S = 600
NIGHTLY_TIME_LIMIT_S = 1_800
"""Each limit includes the test's fixtures. The limits only end a test that hangs, so they are generous."""
IS_WHEEL = Path(aspen.__file__).parents[1] != REPOSITORY
COLLECTION_GC_THRESHOLD = 1_000_000
"""Importing the tests allocates millions of objects, and few of them are garbage."""

_took_s: Counter[str] = Counter()


# An example's duration depends more on the machine's load than on the code.
settings.register_profile("seeded", deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.register_profile("fixed", settings.get_profile("seeded"), derandomize=True)


def pytest_addoption(parser: pytest.Parser) -> None:
    group = parser.getgroup("aspen")
    group.addoption("--nightly", action="store_true", help="add the tests that CI leaves to the gate")
    group.addoption("--large", action="store_true", help="use larger sizes, and more seeds")
    group.addoption("--seed", type=int, default=0, help="generate other cases than the usual ones")
    group.addoption("--strict-skips", action="store_true", help="fail on a skip that skips.toml doesn't list")
    group.addoption("--costs", action="store_true", help=f"write what each file took into {COSTS.name}")


@pytest.hookimpl(tryfirst=True)  # before Hypothesis reads its options
def pytest_configure(config: pytest.Config) -> None:
    gc.set_threshold(COLLECTION_GC_THRESHOLD)
    RUN.is_large = config.option.large
    RUN.seed = config.option.seed
    settings.load_profile("seeded" if RUN.seed else "fixed")
    if RUN.seed:
        config.option.hypothesis_seed = RUN.seed
    # Hypothesis checks that something refers to its own generator, but can't see into a frozen heap.
    config.addinivalue_line("filterwarnings", "ignore:It looks like `register_random` was passed")
    if hasattr(config, "workerinput"):
        if "ASPEN_TEST_KUBE_CONTEXT" not in os.environ:  # The container tests need their daemons' network.
            leave_machine_network()
        return
    os.environ["PATH"] = os.pathsep.join([*map(str, PROGRAM_FOLDERS), os.environ["PATH"], SERVER_FOLDERS])
    run_folder = tempfile.TemporaryDirectory(prefix="aspen-tests-")
    config.add_cleanup(run_folder.cleanup)
    os.environ[RUN_FOLDER_VARIABLE] = run_folder.name
    config.pluginmanager.register(AvoidableSkips(is_strict=config.option.strict_skips))


def pytest_terminal_summary(terminalreporter: Any) -> None:
    if RUN.seed:
        options = f"--large --seed {RUN.seed}" if RUN.is_large else f"--seed {RUN.seed}"
        terminalreporter.write_line(f"To repeat a test with the same cases, pass {options}.")


@pytest.hookimpl(optionalhook=True)
def pytest_asyncio_loop_factories(item: pytest.Item) -> dict[str, Any]:
    """Nodes run on uvloop, but an embedded node may run on any loop.

    Tests marked `both_loops` therefore use uvloop against the wheel, and asyncio's own loop from source.
    """
    turns_clock = "turn_clock" in getattr(item, "fixturenames", ())  # uvloop has a clock of its own
    if IS_WHEEL and item.get_closest_marker("both_loops") and not turns_clock:
        return {"uvloop": uvloop.new_event_loop}
    return {"asyncio": asyncio.new_event_loop}


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_auto_num_workers() -> int | None:
    """Use two workers per CPU, since tests often wait. More are slower, because idle nodes use CPU too."""
    if "PYTEST_XDIST_AUTO_NUM_WORKERS" in os.environ:
        return None  # pytest-xdist reads its own variable
    processors = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    return 2 * processors


def pytest_itemcollected(item: pytest.Item) -> None:
    """Add the implied markers. A `timeout` marker on the test itself takes precedence."""
    if "lab" in getattr(item, "fixturenames", ()):
        item.add_marker(pytest.mark.root)
    if RUN.is_large or item.get_closest_marker("nightly"):
        limit_s = NIGHTLY_TIME_LIMIT_S
    else:
        limit_s = SLOW_TIME_LIMIT_S if item.get_closest_marker("slow") else TIME_LIMIT_S
    item.add_marker(pytest.mark.timeout(limit_s))


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if not config.option.nightly:
        config.hook.pytest_deselected(items=[item for item in items if item.get_closest_marker("nightly")])
        items[:] = [item for item in items if not item.get_closest_marker("nightly")]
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
        try:
            yield
        finally:
            self._stopped_ns = {}


@pytest.fixture
def turn_clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    return Clock(monkeypatch)


@pytest.fixture
def empty_folder_and_environment(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Run in an empty directory, without any of Aspen's environment variables."""
    monkeypatch.chdir(tmp_path)
    for name in [name for name in os.environ if name.startswith("ASPEN_")]:
        monkeypatch.delenv(name)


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
