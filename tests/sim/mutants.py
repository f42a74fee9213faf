"""Apply each mutation to the Raft core and show that a check fails: `python tests/sim/mutants.py`.

Mutations are either generated from the core's conditions (`sim.guards`) or are known bugs (`sim.mutations`).
A check is a simulator seed or a test. `mutants/found.txt` records which check detected each mutation, and
that check runs first. If it passes, the runner tries the seeds and then the tests in which the mutation
changes a value. An undetected mutation fails the run, unless `mutants/no_effect.txt` explains why it is
harmless:

    log Log.slice: (low == high) is False => the slice of an empty range is empty, too

`found.txt` is generated. It has one line per function, with one token per mutation (see `word_of`).
"""

from __future__ import annotations

import argparse
import gc
import multiprocessing
import os
import pickle
import signal
import sys
import tempfile
import time
import zlib
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, BinaryIO, Final, NamedTuple

import pytest

from tests.sim.guards import Guard, functions, guards, watch
from tests.support.sim.campaign import run_seed
from tests.support.sim.mutation import Patch
from tests.support.sim.mutations import MUTATIONS

TESTS: Final = Path(__file__).resolve().parents[1]
FOUND: Final = TESTS / "sim" / "mutants" / "found.txt"
REASONS: Final = FOUND.with_name("no_effect.txt")
CHECKS: Final = ("raft/test_*.py", "sim/test_stories.py")
"""The tests to try, relative to `tests/`. None depends on a clock, so all are deterministic."""
BUGS: Final = "known_bugs"
NO_EFFECT: Final = "no effect: "
CPU_LIMIT_S: Final = 5
"""A check that uses more CPU time than this is assumed to loop forever, and counts as failed."""
MAX_SLOWDOWN: Final = 4
"""A check also fails if the mutation slows it by this factor and it takes at least `MIN_LIMIT_S`."""
MIN_LIMIT_S: Final = 0.5
SLOW_S: Final = 0.25
"""With `--quicker`, a test replaces any seed that takes longer than this to detect a mutation."""
WALL_LIMIT_S: Final = 900
"""`.ci/run` gives these checks only the CPU time that the tests leave unused."""

_tests: Final[dict[str, pytest.Item]] = {}
_passed: Final[dict[str, Passed]] = {}
"""Keyed by check. Both dictionaries are filled before any process is forked."""


class Mutant(NamedTuple):
    group: str
    """The module of the core, or `BUGS`."""
    name: str
    guard: Guard | None = None

    def put_in(self) -> None:
        if self.guard is None:
            MUTATIONS[self.name].put_in(Patch())
        else:
            self.guard.put_in()

    @property
    def function(self) -> str:
        """The key of this mutation's line in `FOUND`."""
        return f"{self.group} {self.name.split(':')[0]}" if self.guard else BUGS

    @property
    def full_name(self) -> str:
        return f"{self.group} {self.name}"

    def is_among(self, names: Sequence[str]) -> bool:
        return self.group in names or self.name.split(":")[0] in names

    def __str__(self) -> str:
        return f"{self.group}.py:{self.guard.line} {self.name}" if self.guard else self.name


class Passed(NamedTuple):
    """The result of running a check without a mutation."""

    seconds: float
    changed: Counter[Any]
    """See `guards.watch`."""


def all_mutants() -> list[Mutant]:
    generated = [Mutant(each.module, each.name, each) for each in guards()]
    return generated + [Mutant(BUGS, name) for name in MUTATIONS]


def by_function() -> dict[str, list[Mutant]]:
    grouped: dict[str, list[Mutant]] = {}
    for mutant in all_mutants():
        grouped.setdefault(mutant.function, []).append(mutant)
    return grouped


def word_of(check: str) -> str:
    """Return a check's token: a seed, `t` plus the CRC of a test ID, `-` (no effect) or `?` (undetected)."""
    if check.startswith("seed "):
        return check.removeprefix("seed ")
    return "?" if not check else "-" if check.startswith(NO_EFFECT) else f"t{zlib.crc32(check.encode()):08x}"


def read(file: Path) -> dict[str, str]:
    return dict(line.split(" => ", 1) for line in file.read_text().splitlines())


def _write(file: Path, lines: Mapping[str, str]) -> None:
    file.write_text("".join(f"{name} => {text}\n" for name, text in lines.items()))


def recorded() -> dict[Mutant, list[str]]:
    """Return each mutation's token, or all of a function's tokens if its number of mutations has changed."""
    lines = read(FOUND)
    found = {}
    for function, mutants in by_function().items():
        words = lines.get(function, "").split()
        for place, mutant in enumerate(mutants):
            found[mutant] = [words[place]] if len(words) == len(mutants) else sorted(set(words))
    return found


# --- running one check in a child process -----------------------------------------------------


def _passes(check: str) -> bool:
    limit_s = max(MAX_SLOWDOWN * _passed[check].seconds, MIN_LIMIT_S) if check in _passed else CPU_LIMIT_S
    signal.setitimer(signal.ITIMER_PROF, limit_s)
    signal.alarm(WALL_LIMIT_S)
    if check.startswith("seed "):
        return not run_seed(int(check.split()[1])).invariant
    item = _tests[check]
    item.repr_failure = lambda _: ""  # the report is unused, and slower to build than most tests
    failed = item.session.testsfailed
    item.ihook.pytest_runtest_protocol(item=item, nextitem=None)
    return item.session.testsfailed == failed


def _forked(work: Callable[[], Iterable[Any]]) -> list[Any]:
    """Run `work` in a child process and collect what it yields until it exits or is killed."""
    reading, writing = os.pipe()
    if not (child := os.fork()):
        try:
            for stream in (1, 2):
                os.dup2(os.open(os.devnull, os.O_WRONLY), stream)
            with open(writing, "wb", buffering=0) as pipe:
                for each in work():
                    pipe.write(pickle.dumps(each))
        finally:
            os._exit(0)
    os.close(writing)
    with open(reading, "rb") as pipe:
        results = list(_unpickled(pipe))
    os.waitpid(child, 0)
    return results


def _unpickled(pipe: BinaryIO) -> Iterator[Any]:
    while pipe.peek(1):  # type: ignore[attr-defined]
        yield pickle.load(pipe)


def _first_to_fail(task: tuple[Mutant, Sequence[str]]) -> tuple[str, float]:
    """Return the first check that detects the mutation (empty if none does), and the seconds it took."""
    (mutant, checks) = task
    began = time.monotonic()

    def work() -> Iterator[bool]:
        mutant.put_in()
        yield True
        for check in checks:
            if not _passes(check):
                return
            yield True

    passed = len(_forked(work)) - 1 if checks else 0
    assert passed >= 0, f"{mutant} can't be put in"
    return checks[passed] if passed < len(checks) else "", time.monotonic() - began


def _without_mutation(check: str) -> Passed | None:
    """Run a check on unmodified code. Return None if it fails, since it then can't detect anything."""

    def work() -> Iterator[Passed]:
        began = time.process_time()
        _changed.clear()
        if _passes(check):
            yield Passed(time.process_time() - began, _changed)

    return next(iter(_forked(work)), None)


_changed: Counter[Any] = Counter()


def _watch(modules: Sequence[str]) -> None:
    global _changed
    _changed = watch(modules)


# --- running all mutations --------------------------------------------------------------------


class Run:
    """A pytest plugin that takes over running the tests once pytest has collected them."""

    def __init__(self, options: argparse.Namespace) -> None:
        self._options = options
        self._mutants = [each for each in all_mutants() if not options.names or each.is_among(options.names)]
        self._recorded = recorded()
        self._reasons = read(REASONS)
        self._found: dict[Mutant, str] = {}
        self._took_s: dict[Mutant, float] = {}
        self._broken: list[str] = []
        self.status = 2

    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        if session.testsfailed or not self._mutants:
            print("mutants: a test can't be imported" if self._mutants else "mutants: none has that name")
            return True
        _tests.update({item.nodeid.removeprefix("tests/"): item for item in session.items})
        functions()
        gc.freeze()  # or each child would copy all pages to collect its garbage
        self._repeat()
        self._search([each for each in self._mutants if each not in self._found], self._options.seeds)
        if self._options.quicker:
            self._search([each for each, took_s in self._took_s.items() if each.guard and took_s > SLOW_S], 0)
        if self._options.record:
            self._record()
        self.status = self._report()
        return True

    def _each(
        self, what: str, work: Callable[[Any], Any], tasks: Sequence[Any], *watched: str
    ) -> Iterator[Any]:
        reported_at = time.monotonic()
        with multiprocessing.get_context("fork").Pool(self._options.processes, _watch, (watched,)) as pool:
            for done, result in enumerate(pool.imap(work, tasks), 1):
                if time.monotonic() > reported_at + 30:
                    reported_at = time.monotonic()
                    print(f"  {what}: {done} of {len(tasks)}", flush=True)
                yield result

    def _try_alone(self, checks: Sequence[str], *watched: str) -> None:
        results = self._each("checks without a mutation", _without_mutation, checks, *watched)
        for check, passed in zip(checks, results, strict=True):
            if passed is None:
                self._broken.append(check)
            else:
                _passed[check] = passed

    def _try(self, what: str, tasks: Sequence[tuple[Mutant, Sequence[str]]]) -> None:
        for (mutant, _), (check, seconds) in zip(tasks, self._each(what, _first_to_fail, tasks), strict=True):
            if check:
                self._found[mutant] = check
                self._took_s[mutant] = seconds

    def _repeat(self) -> None:
        """Rerun the recorded checks."""
        tests = {word_of(test): test for test in _tests}
        tasks = []
        for mutant in self._mutants:
            words = self._recorded[mutant]
            seeds = [f"seed {word}" for word in words if word.isdigit()]
            if self._options.anew:
                tasks.append((mutant, seeds if self._options.seeds else []))
            elif mutant.full_name in self._reasons:
                self._excuse(mutant)
            else:
                tasks.append((mutant, [*filter(None, map(tests.get, words)), *seeds]))
        self._try_alone(sorted({check for _, checks in tasks for check in checks}))
        self._try("recorded checks", [(each, [*filter(_passed.get, checks)]) for each, checks in tasks])

    def _excuse(self, mutant: Mutant) -> None:
        if mutant.full_name in self._reasons:
            self._found.setdefault(mutant, NO_EFFECT + self._reasons[mutant.full_name])

    def _search(self, mutants: Sequence[Mutant], last_seed: int) -> None:
        if not mutants:
            return
        seeds = [f"seed {seed}" for seed in range(1, last_seed + 1)]
        if modules := sorted({each.group for each in mutants if each.guard}):
            self._try_alone([*seeds, *_tests], *modules)
        self._try("search", [(each, self._candidates(each, seeds)) for each in mutants])
        for mutant in mutants:
            self._excuse(mutant)

    def _candidates(self, mutant: Mutant, seeds: Sequence[str]) -> list[str]:
        """List the seeds in which the mutation changes most values, then tests, fastest first."""
        if (guard := mutant.guard) is None:  # the simulator has to find these
            return [*(check for check in _tests if check.endswith(f"[{mutant.name}]")), *seeds]
        key = guard.module, guard.place, guard.becomes
        changes = {check: passed.changed[key] for check, passed in _passed.items() if passed.changed[key]}
        best = sorted(filter(changes.get, seeds), key=lambda seed: -changes[seed])[: self._options.tries]
        return [*best, *sorted(filter(changes.get, _tests), key=lambda test: _passed[test].seconds)]

    def _record(self) -> None:
        words = {each: before[0] if len(before) == 1 else "?" for each, before in self._recorded.items()}
        words |= {each: word_of(self._found.get(each, "")) for each in self._mutants}
        _write(FOUND, {name: " ".join(words[each] for each in its) for name, its in by_function().items()})
        needed = {each.full_name for each, word in words.items() if word in ("-", "?")}
        _write(REASONS, {name: reason for name, reason in self._reasons.items() if name in needed})

    def _report(self) -> int:
        for mutant, check in self._found.items() if self._options.names else ():
            print(f"{mutant} => {check}")
        for check in self._broken:
            print(f"FAILS WITHOUT A MUTATION: {check}")
        missed = [each for each in self._mutants if each not in self._found]
        for mutant in missed:
            print(f"NOT FOUND: {mutant}")
        by_seeds = sum(check.startswith("seed ") for check in self._found.values())
        harmless = sum(check.startswith(NO_EFFECT) for check in self._found.values())
        print(
            f"mutants: {len(self._mutants)} mutations, {by_seeds} found by the simulator, "
            f"{len(self._found) - by_seeds - harmless} by tests, {harmless} without effect, "
            f"{len(missed)} not found"
        )
        return bool(missed or self._broken)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("names", nargs="*", help="modules, functions or known bugs; all if none is named")
    parser.add_argument("--seeds", type=int, default=100, help="number of seeds to search")
    parser.add_argument("--tries", type=int, default=8, help="number of seeds to try per mutation")
    checks = [str(file) for pattern in CHECKS for file in sorted(TESTS.glob(pattern))]
    parser.add_argument("--tests", nargs="+", default=checks, metavar="PATH")
    parser.add_argument("--processes", type=int, default=os.cpu_count())
    parser.add_argument("--anew", action="store_true", help="search again for mutations that no seed detects")
    parser.add_argument("--quicker", action="store_true", help="search for tests to replace slow seeds")
    parser.add_argument("--record", action="store_true", help=f"record the detecting checks in {FOUND.name}")
    options = parser.parse_args()
    run = Run(options)
    quiet = ["-p", "no:terminal", "-p", "no:cacheprovider", "--override-ini", "addopts=", "--capture=no"]
    quiet += ["-k", "not test_reference_scripts"]  # they are not on every machine
    with tempfile.TemporaryDirectory() as folder:
        os.environ["PYTEST_DEBUG_TEMPROOT"] = folder  # children end without cleaning up
        pytest.main([*quiet, "-p", "no:schemathesis", "--import-mode=importlib", *options.tests], [run])
    return run.status


if __name__ == "__main__":
    sys.exit(main())
