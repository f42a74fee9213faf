"""Runs the two halves of the nightly tier, which tests/README.md describes. It needs root.

    nightly.py gate [STAGE…]
    nightly.py search [--seed SEED] [STAGE…]
    nightly.py both [--seed SEED]

The gate runs what CI leaves out, so it requires that `.ci/run` has passed on the same commit. It has fixed
seeds and pinned dependencies, so a failure is a regression. It records each result with a digest of the files
that the stage depends on, and skips a stage that has passed with the same files.

The search has a new seed, larger sizes and the newest dependencies, so a failure is a finding.

Every stage runs even if an earlier one has failed. Its output goes to build/nightly/HALF/STAGE.log.
"""

# ruff: noqa: S603, S607 -- every command is defined in this file

from __future__ import annotations

import argparse
import hashlib
import json
import os
import random
import re
import shlex
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, dataclass
from enum import Enum, auto
from functools import cache
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parents[1]
LOGS: Final = ROOT / "build/nightly"
CI_RECORD: Final = "build/ci-passed"
"""`.ci/run` writes the hash of the commit here when it passes."""
PASSED: Final = "passed"
FAILED: Final = "FAILED"
_OVERRIDES: Final = ("MAKEFLAGS", "ARGS", "INSTALLED", "PYTEST_ADDOPTS", "PYTHON", "SEEDS", "START")
"""Variables that would change what a stage checks. Make exports those that are on its command line."""


class Lane(Enum):
    """When a stage runs, relative to the others."""

    ALONE = auto()
    """One after another, because the stage has deadlines."""
    IDLE = auto()
    """On spare CPU time, beside all other stages. The result doesn't depend on timing."""
    WAITING = auto()
    """Beside each other, before the `ALONE` stages. The stage mostly waits."""


@dataclass(frozen=True)
class Stage:
    name: str
    command: str
    inputs: tuple[str, ...] = ()
    """The git pathspecs of the files whose changes affect the stage, apart from test files."""
    tests: str = ""
    """The arguments with which pytest selects the stage's tests. They replace `{tests}` in the command."""
    lane: Lane = Lane.ALONE
    repeat_test: str = ""
    """The command that repeats one failed test, whose ID replaces `{test}`."""
    may_be_unchecked: bool = False
    """Whether a line that starts with "NOT CHECKED" replaces the exit code as the outcome."""


_PACKAGES: Final = ("pyproject.toml", "constraints.txt")
_PRODUCT: Final = ("aspen", *_PACKAGES)
_WHEEL: Final = (*_PRODUCT, "scripts/compiled_modules.py", "scripts/install-wheel.sh")
_HARNESS: Final = (
    *(
        "Makefile",
        "scripts/*.mk",
        "tests/conftest.py",
        "tests/**/conftest.py",
        "tests/skips.*",
        "tests/support",
    ),
    *("scripts/test-*.sh", "scripts/iroh-endpoint.sh", "tests/clients.txt", "tests/released/libraries.txt"),
)
_MANUAL: Final = ("README.md", "docs/*.md", "deploy", "examples")
"""Tests run the commands of these pages, and the files that the commands name."""
_SIMULATOR: Final = (
    *("aspen/raft/core", "aspen/raft/shell/log_files.py", "aspen/base/limits/raft.py", "aspen/errors.py"),
    *("aspen/base/telemetry/histogram.py", "aspen/base/telemetry/tracing.py", *_PACKAGES),
    *("tests/sim", "tests/support/sim"),
)
_RAFT_TESTS: Final = (
    *("aspen/raft/shell/storage.py", "tests/conftest.py", "tests/support/raft"),
    *("tests/raft", ":!tests/raft/shell"),
)
_CONTAINER_GUIDES: Final = ("docs/how-to/docker.md", "docs/how-to/kubernetes.md")
_CODE_BLOCK: Final = re.compile(rb"^ *<!--.*?-->$|^ *```.*?^ *```$", re.MULTILINE | re.DOTALL)
"""A block of a page, or the comment that names its test."""

_RELEASE_TESTS: Final = (
    "tests/packaging/test_deb_setup.py",
    "tests/packaging/test_release.py",
    "tests/packaging/test_deb_cluster.py",
    "tests/packaging/test_deb_relay.py",
    "tests/packaging/test_deb_life_cycle.py",
    "tests/docs/test_upgrade_guide.py::test_switch_to_the_debian_package_and_back",
)
"""These tests need the files that `make release` builds."""
_WITHOUT_OWN_STAGES: Final = " ".join(f"--deselect {tests}" for tests in _RELEASE_TESTS)
_COVERAGE: Final = "--cov=aspen --cov-report=term:skip-covered --cov-report=html:build/nightly/coverage"

GATE: Final = (
    Stage("mutations", "make mutants", _SIMULATOR + _RAFT_TESTS, lane=Lane.IDLE),
    Stage("simulator", "make sim START=51", _SIMULATOR, lane=Lane.IDLE),  # CI runs the first 50 seeds
    Stage(
        "wheel-tests",
        'scripts/nightly-programs.sh && make test-installed ARGS="--strict-skips {tests}"',
        (*_WHEEL, *_HARNESS, *_MANUAL, "bench", "scripts/nightly-programs.sh"),
        f"--nightly -m 'nightly and not source' {_WITHOUT_OWN_STAGES}",
    ),
    Stage(
        "quick-tests",
        'make test-installed ARGS="--strict-skips {tests}"',
        (*_WHEEL, *_HARNESS),
        "-m 'not (slow or thorough or source)'",
    ),
    Stage(
        "source-tests",
        'make test ARGS="--strict-skips {tests}"',
        (*_PRODUCT, *_HARNESS, "docs/contributing.md"),
        "--nightly -m '(nightly and source) or (both_loops and (thorough or nightly) and not slow)'",
    ),
    Stage(
        "findings",
        "bash -ex tests/findings.txt",
        (*_WHEEL, *_HARNESS, "tests/sim", "tests/findings.txt"),
        " ".join(sorted(set(re.findall(r"tests/\S+\.py", (ROOT / "tests/findings.txt").read_text())))),
    ),
    Stage(
        "release",
        "scripts/test-programs.sh lintian mmdebstrap build-essential debhelper patchelf && "
        "scripts/iroh-endpoint.sh && "
        'make release PRIVATE_DOCKER=1 && make test-installed ARGS="--strict-skips {tests}"',
        (*_WHEEL, *_HARNESS, *_MANUAL, ".dockerignore", "scripts/release.sh", "scripts/manual_page.py"),
        f"--nightly {' '.join(_RELEASE_TESTS)}",
    ),
    Stage(
        "containers",
        "make test-containers",
        (
            *(*_WHEEL, *_HARNESS, *_CONTAINER_GUIDES, "tests/containers", "scripts/container-programs.sh"),
            *(".dockerignore", "deploy/docker", "deploy/helm", "deploy/kubernetes"),
        ),
    ),
)


def search(seed: int) -> tuple[Stage, ...]:
    def tests(name: str, target: str, selection: str) -> Stage:
        options = f"--nightly --large --seed {seed}"
        command = f'scripts/nightly-programs.sh && make {target} ARGS="{options} --strict-skips {selection}"'
        return Stage(name, command, repeat_test=f"make {target} ARGS=\"{options} -m '' {{test}}\"")

    return (
        # The soak test needs 46 minutes to judge the growth of memory.
        Stage("soak", f'make soak SECONDS=2760 ARGS="--seed {seed}"', lane=Lane.WAITING),
        Stage("lost-disks", f'make lost-disks ARGS="--seed {seed}"', lane=Lane.WAITING),
        Stage("simulator", f"make sim START={seed}", lane=Lane.IDLE),
        Stage("audit", "make audit", may_be_unchecked=True),
        Stage("coverage", f"make test ARGS=\"--strict-skips -m 'not slow' {_COVERAGE}\""),
        tests("source-tests", "test", "-m source"),
        tests("wheel-tests", "test-installed", f"-m 'not source' {_WITHOUT_OWN_STAGES}"),
    )


# --- running stages ---------------------------------------------------------------------------


@dataclass(frozen=True)
class Result:
    outcome: str
    """`PASSED`, `FAILED`, or a line of the stage's output that starts with "NOT CHECKED"."""
    seconds: int
    digest: str = ""

    def describe(self, stage: Stage) -> str:
        return f"{stage.name:<14} {self.seconds // 60:3}:{self.seconds % 60:02}  {self.outcome}"


def run_stage(stage: Stage, log: Path, digest: str = "") -> Result:
    command = ["bash", "-c", stage.command.replace("{tests}", stage.tests)]
    if stage.lane is Lane.IDLE:
        command = ["nice", "-n", "19", *command]
    elif stage.lane is Lane.WAITING:  # A loopback interface of its own keeps its ports apart.
        command = ["unshare", "--net", "sh", "-c", 'ip link set lo up && exec "$@"', "sh", *command]
    print(f"{stage.name}: started, see {os.path.relpath(log, ROOT)}", flush=True)
    log.parent.mkdir(parents=True, exist_ok=True)
    start_s = time.monotonic()
    with log.open("wb") as output:
        code = subprocess.call(command, cwd=ROOT, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
    outcome = FAILED if code else PASSED
    if stage.may_be_unchecked and (line := re.search(r"^NOT CHECKED.*", log.read_text(), re.MULTILINE)):
        outcome = line[0]
    result = Result(outcome, round(time.monotonic() - start_s), digest)
    print(result.describe(stage), flush=True)
    return result


def run_in_lanes(stages: Sequence[Stage], run: Callable[[Stage], None]) -> None:
    def run_lane(lane: Lane) -> None:
        for stage in stages:
            if stage.lane is lane:
                run(stage)

    with ThreadPoolExecutor(len(stages) + 1) as pool:
        idle = pool.submit(run_lane, Lane.IDLE)
        list(pool.map(run, [stage for stage in stages if stage.lane is Lane.WAITING]))
        run_lane(Lane.ALONE)
        idle.result()


# --- the gate ---------------------------------------------------------------------------------


def git(*arguments: str) -> str:
    return subprocess.check_output(["git", *arguments], cwd=ROOT, text=True)


def has_ci_passed() -> bool:
    record = ROOT / CI_RECORD
    is_committed = not git("status", "--porcelain")
    return record.exists() and is_committed and record.read_text() == git("rev-parse", "HEAD")


def input_digest(stage: Stage, test_files: set[str]) -> str:
    """Hash the stage's command and the files that it depends on, whether or not they are committed.

    These include the helpers beside its test files. Of a Markdown file, only the code blocks count.
    """
    helpers = [f":(glob){Path(file).parent}/**" for file in test_files]

    def listed(*pathspecs: str) -> set[str]:
        listing = git("ls-files", "--cached", "--others", "--exclude-standard", "-z", "--", *pathspecs)
        return set(listing.split("\0"))

    names = listed(*stage.inputs) | test_files
    if helpers:
        names |= listed(*helpers, ":!*/test_*.py")
    digest = hashlib.sha256(f"{stage.command} {stage.tests}".encode())
    for name in sorted(names):
        if (ROOT / name).is_file():
            content = (ROOT / name).read_bytes()
            if name.endswith(".md"):
                content = b"\n".join(_CODE_BLOCK.findall(content))
            digest.update(name.encode() + hashlib.sha256(content).digest())
    return digest.hexdigest()


def selected_test_files(stage: Stage) -> set[str]:
    """Return the files of the stage's tests, and those that pytest can't collect."""
    if not stage.tests:
        return set()
    collect = [sys.executable, "-m", "pytest", "--collect-only", "--quiet", *shlex.split(stage.tests)]
    output = subprocess.run(collect, cwd=ROOT, capture_output=True, text=True).stdout
    return set(re.findall(r"^(?:ERROR )?(tests/\S+?\.py)", output, re.MULTILINE))


def run_gate(stages: Sequence[Stage], names: Sequence[str], folder: Path) -> bool:
    """Run the named stages, or else those that haven't passed with these files. Return True if they pass."""
    test_files = cache(selected_test_files)  # Collecting takes many seconds.

    def digest(stage: Stage) -> str:
        return input_digest(stage, test_files(stage))

    def recorded(stage: Stage) -> Result | None:
        file = folder / f"{stage.name}.json"
        result = Result(**json.loads(file.read_text())) if file.exists() else None
        return result if result and result.digest == digest(stage) else None

    def has_passed(stage: Stage) -> bool:
        return (result := recorded(stage)) is not None and result.outcome == PASSED

    def run(stage: Stage) -> None:
        file = folder / f"{stage.name}.json"
        file.unlink(missing_ok=True)
        result = run_stage(stage, file.with_suffix(".log"), digest(stage))
        if result.digest == digest(stage):
            file.write_text(json.dumps(asdict(result)))
        else:
            print(f"{stage.name}: this result doesn't count, because files changed meanwhile", flush=True)

    if not names and not has_ci_passed():
        print("The gate needs a green CI on this commit. Commit any changes, and run: make ci")
        return False
    print("Finding the stages that changes have affected.", flush=True)
    chosen = [stage for stage in stages if (stage.name in names if names else not has_passed(stage))]
    run_in_lanes(chosen, run)

    print("\nThe gate:")
    for stage in stages:
        result = recorded(stage)
        print(result.describe(stage) if result else f"{stage.name:<22} not run with these files")
    lacking = [stage.name for stage in stages if not has_passed(stage)]
    if not has_ci_passed():
        lacking.append("a green CI")
    print(f"The gate isn't green. It lacks: {', '.join(lacking)}" if lacking else "The gate is green.")
    return all(map(has_passed, chosen))


# --- the search -------------------------------------------------------------------------------


def findings(stage: Stage, output: str) -> list[str]:
    """Return the commands that repeat the failures in a stage's output, as narrowly as possible."""

    def narrow_commands() -> Iterator[str]:
        for seed in re.findall(r"^seed (\d+) FAILED", output, re.MULTILINE):
            yield f"make sim START={seed} SEEDS=1"
        if stage.repeat_test:
            for test in re.findall(r"^(?:FAILED|ERROR) (tests/[\w/.:]+)", output, re.MULTILINE):
                yield stage.repeat_test.replace("{test}", test)

    return list(dict.fromkeys(narrow_commands())) or [stage.command]


def run_search(stages: Sequence[Stage], names: Sequence[str], folder: Path) -> bool:
    """Run the named stages, or else all. Return True if they find nothing."""
    results: dict[Stage, Result] = {}

    def run(stage: Stage) -> None:
        results[stage] = run_stage(stage, folder / f"{stage.name}.log")

    chosen = [stage for stage in stages if not names or stage.name in names]
    run_in_lanes(chosen, run)

    print("\nThe search:")
    for stage in chosen:
        print(results[stage].describe(stage))
    failed = [stage for stage in chosen if results[stage].outcome == FAILED]
    for stage in failed:
        print(f"\nTo repeat the findings of {stage.name}:")
        for command in findings(stage, (folder / f"{stage.name}.log").read_text(errors="replace")):
            print(f"  {command}")
    print("\nAfter a fix, add its command to tests/findings.txt." if failed else "The search found nothing.")
    return not failed


def main() -> int:
    parser = argparse.ArgumentParser(description="Run the nightly tier.")
    parser.add_argument("half", choices=("gate", "search", "both"))
    parser.add_argument("names", nargs="*", metavar="STAGE", help="run only these stages")
    parser.add_argument("--seed", type=int, default=random.SystemRandom().randrange(1, 2**30))
    options = parser.parse_intermixed_args()
    search_stages = search(options.seed)
    known = [stage.name for stage in {"gate": GATE, "search": search_stages, "both": ()}[options.half]]
    if unknown := [name for name in options.names if name not in known]:
        parser.error(f"there is no stage {unknown[0]}. The stages are: {', '.join(known)}")
    if os.geteuid() != 0:
        parser.error("the nightly tier needs root")
    for variable in _OVERRIDES:
        os.environ.pop(variable, None)

    start_s = time.monotonic()
    verdicts = {}
    if options.half != "search":
        os.environ["PINNED"] = "1"  # The Makefile then installs the wheel with pinned dependencies.
        verdicts["gate"] = run_gate(GATE, options.names, LOGS / "gate")
    if options.half != "gate":
        os.environ["PINNED"] = ""
        print(f"To repeat this search: make test-search SEED={options.seed}", flush=True)
        verdicts["search"] = run_search(search_stages, options.names, LOGS / "search")
    if options.half == "both":
        print("\n" + ", ".join(f"{half}: {PASSED if ok else FAILED}" for half, ok in verdicts.items()))
    print(f"This run took {(time.monotonic() - start_s) / 60:.0f} minutes.")
    return 0 if all(verdicts.values()) else 1


if __name__ == "__main__":
    sys.exit(main())
