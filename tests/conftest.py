"""The order of the suite, how many run side by side, and what of it is quick.

Side by side, the files that take longest begin first, so that nobody sits alone over one of them in the
end; a single process begins with the quick ones, which should speak first. `costs.txt` says what a file
takes; `make test ARGS="--costs -m ''"` brings it up to date.
"""

import asyncio
import gc
import os
import signal
import socket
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
from tests.support.skips import StrictSkips

CLIENT_PROGRAMS = REPOSITORY / "build/clients/programs"
"""Where scripts/test-clients.sh puts certbot, octoDNS, Ansible and dnsviz."""
COSTS = Path(__file__).with_name("costs.txt")
LOOPS = {"uvloop": uvloop.new_event_loop, "asyncio": asyncio.new_event_loop}
INSTALLED = ("cli", "e2e", "dns", "raft", "state", "http", "net")
"""Commands and whole nodes, what is compiled, and what depends on the event loop."""
ONLY_ONCE = ("dns/test_dnssec_rollovers.py", "dns/test_dnssec_zones.py", "dns/test_undo.py")
"""Slow files in these folders whose subject isn't compiled; end-to-end tests have it with the wheel."""
WORTH_A_LINE_S = 3.0
"""Files that take less are not listed, and count as nothing."""

_took_s: Counter[str] = Counter()


# How long an example takes says more about what else the machine does than about the code.
settings.register_profile("random", deadline=None, suppress_health_check=[HealthCheck.too_slow])
# Each run tries the same examples; `--hypothesis-profile random` tries new ones.
settings.register_profile("aspen", settings.get_profile("random"), derandomize=True)
settings.load_profile("aspen")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--costs", action="store_true", help=f"write what each file took into {COSTS.name}")
    parser.addoption("--quick", action="store_true", help=f"leave out the files that {COSTS.name} lists")
    parser.addoption("--loop", choices=LOOPS, default="uvloop", help="the event loop in http/ and net/")


def pytest_configure(config: pytest.Config) -> None:
    if hasattr(config, "workerinput"):
        return
    os.environ["PATH"] = f"{CLIENT_PROGRAMS}{os.pathsep}{os.environ['PATH']}"
    if os.environ.get("STRICT_SKIPS"):
        config.pluginmanager.register(StrictSkips())


@pytest.hookimpl(optionalhook=True)
def pytest_asyncio_loop_factories(config: pytest.Config, item: pytest.Item) -> dict[str, Any]:
    """Nodes run on uvloop, programs with a node inside on any loop."""
    turns_clock = "turn_clock" in getattr(item, "fixturenames", ())  # uvloop has a clock of its own
    name = config.option.loop if item.path.parent.name in ("http", "net") and not turns_clock else "asyncio"
    return {name: LOOPS[name]}


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """`True` leaves the file out; `None` leaves it to others."""
    if not config.option.quick or collection_path.suffix != ".py":
        return None
    return collection_path.relative_to(config.rootpath).as_posix() in _known_costs_s() or None


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_auto_num_workers() -> int:
    """Twice as many as processors, because tests often wait. More take longer: idle nodes compute, too."""
    processors = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    return 2 * processors


def pytest_itemcollected(item: pytest.Item) -> None:
    folder = item.path.parent.name
    if folder in INSTALLED and f"{folder}/{item.path.name}" not in ONLY_ONCE:
        item.add_marker("installed")


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    costs_s = _known_costs_s()
    sign = -1 if hasattr(config, "workerinput") else 1
    items.sort(key=lambda item: sign * costs_s.get(_file(item.nodeid), 0))


def pytest_collection_finish(session: pytest.Session) -> None:
    """As in a node: otherwise each search for garbage reads all modules and tests again."""
    if hasattr(session.config, "workerinput"):  # `make mutants` has none, and must still find all functions
        gc.collect()
        gc.freeze()
        gc.set_threshold(10_000)


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    _took_s[_file(report.nodeid)] += report.duration


def pytest_sessionfinish(session: pytest.Session) -> None:
    """What this run knows nothing of stays as it was, unless it is gone."""
    if not session.config.option.costs or hasattr(session.config, "workerinput"):
        return
    costs_s = {**_known_costs_s(), **_took_s}
    listed = [
        (-cost_s, file)
        for file, cost_s in costs_s.items()
        if cost_s >= WORTH_A_LINE_S and (session.config.rootpath / file).exists()
    ]
    COSTS.write_text("".join(f"{-cost_s:4.0f} {file}\n" for cost_s, file in sorted(listed)))


@cache
def _known_costs_s() -> dict[str, float]:
    lines = (line.split() for line in COSTS.read_text().splitlines())
    return {file: float(seconds) for seconds, file in lines}


def _file(nodeid: str) -> str:
    return nodeid.partition("::")[0]


class Clock:
    """`turn_clock(seconds)` moves the clocks of this process on, so the event loop's timers are due.

    With `timers=False` only the date changes. Ask for this fixture before those that start a node.
    """

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self._real = {"time": time.time_ns, "monotonic": time.monotonic_ns}
        self._ahead_ns, self._stopped_ns = Counter[str](), dict[str, int]()
        for clock in self._real:
            monkeypatch.setattr(time, clock, lambda clock=clock: self._read_ns(clock) / 1e9)
            monkeypatch.setattr(time, clock + "_ns", partial(self._read_ns, clock))

    def _read_ns(self, clock: str) -> int:
        return (self._stopped_ns.get(clock) or self._real[clock]()) + self._ahead_ns[clock]

    def __call__(self, seconds: float, *, timers: bool = True) -> None:
        self._ahead_ns.update(time=round(seconds * 1e9), monotonic=round(seconds * 1e9) * timers)

    @contextmanager
    def stopped(self) -> Iterator[None]:
        """Inside, time passes only when it is turned: a test can hit a bound exactly, and nothing sleeps.

        The clocks stop at their next whole second, so that sums of times have no errors of rounding.
        """
        self._stopped_ns = {clock: read() for clock, read in self._real.items()}
        self._ahead_ns.update({clock: -self._read_ns(clock) % 10**9 for clock in self._real})
        handler = signal.signal(signal.SIGALRM, lambda *_: pytest.fail("it waits while the clock is stopped"))
        signal.alarm(120)  # no timeout of the event loop would end the test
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
    """A name of this machine, also where `/etc/hosts` is missing and `localhost` has no address."""
    return _named(monkeypatch, "127.0.0.1")


@pytest.fixture
def two_addresses(monkeypatch: pytest.MonkeyPatch) -> str:
    """A name with the addresses `::1` and `127.0.0.1`."""
    return _named(monkeypatch, "::1", "127.0.0.1")


def _named(monkeypatch: pytest.MonkeyPatch, *addresses: str) -> str:
    name, asked = "node.example", socket.getaddrinfo

    def resolve(host: Any, *arguments: Any, **options: Any) -> Any:
        is_asked = host == name and not options.get("flags", 0) & socket.AI_NUMERICHOST
        hosts = addresses if is_asked else [host]
        return [found for each in hosts for found in asked(each, *arguments, **options)]

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    return name
