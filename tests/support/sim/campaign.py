"""Runs many seeds, serially or in several processes, and collects their results."""

import gc
import multiprocessing
import os
import subprocess
import sys
import traceback
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Final

from tests.support.sim.kernel import Violation
from tests.support.sim.mutations import mutated
from tests.support.sim.world import EVENTS, World

RUN: Final = Path(__file__).parents[2] / "sim/run.py"
TWICE_EVERY: Final = 100
"""Every n-th seed is run twice more, under two different Python hash seeds."""


@dataclass(frozen=True, slots=True)
class Verdict:
    """The result of one seed. `invariant` is empty if no invariant was violated."""

    seed: int
    events: int
    trace_hash: int
    invariant: str = ""
    detail: str = ""
    seen: dict[str, int] = field(default_factory=dict)
    """Event counts by type, which show what the seeds cover."""


def run_seed(seed: int, *, mutation: str = "", events: int = EVENTS, trace: bool = False) -> Verdict:
    """Run one seed to completion, recording any failure in the result."""
    collecting = gc.isenabled()
    gc.disable()  # a world is one short-lived reference cycle, so collect it afterwards
    try:
        with mutated(mutation):
            return _run(World(seed, trace=print if trace else None), events)
    finally:
        if collecting:
            gc.enable()
        gc.collect()


def _run(world: World, events: int) -> Verdict:
    invariant = detail = ""
    try:
        world.run(events)
    except Violation as violation:
        invariant = violation.invariant
        detail = violation.detail
    except Exception as error:  # the simulator failed, or a mutation broke the core
        where = traceback.extract_tb(error.__traceback__)[-1]
        invariant = "nothing raises"
        detail = f"{type(error).__name__}: {error} ({Path(where.filename).name}:{where.lineno})"
    kernel = world.kernel
    return Verdict(world.seed, kernel.events, kernel.trace_hash, invariant, detail, world.seen())


def run_seeds(
    seeds: Sequence[int], *, processes: int = 1, mutation: str = "", events: int = EVENTS
) -> Iterator[Verdict]:
    """Run `seeds` and produce their results in order."""
    run = partial(run_seed, mutation=mutation, events=events)
    if processes == 1:
        yield from map(run, seeds)
        return
    # Spawn the workers, so that they inherit no state from this process.
    with multiprocessing.get_context("spawn").Pool(processes) as pool:
        yield from pool.imap(run, seeds, chunksize=4)


def replay_command(seed: int, mutation: str = "", events: int = EVENTS) -> str:
    command = f"{os.path.relpath(sys.executable)} {os.path.relpath(RUN)} --start {seed} --trace"
    if events != EVENTS:
        command += f" --events {events}"
    return f"{command} --mutation {mutation}" if mutation else command


def unequal_hashes(seeds: Sequence[int], events: int = EVENTS) -> list[int]:
    """Run each seed under two Python hash seeds, and return the seeds whose runs differ."""
    hashes = [_hashes_under(hash_seed, seeds, events) for hash_seed in ("1", "2")]
    return [seed for seed, one, other in zip(seeds, *hashes, strict=True) if one != other]


def _hashes_under(hash_seed: str, seeds: Sequence[int], events: int) -> list[str]:
    command = [sys.executable, str(RUN), "--events", str(events), "--hashes", *map(str, seeds)]
    environment = {**os.environ, "PYTHONHASHSEED": hash_seed}
    done = subprocess.run(command, env=environment, check=True, capture_output=True, text=True)
    return done.stdout.split()


def total_seen(verdicts: Sequence[Verdict]) -> Counter[str]:
    return sum((Counter(verdict.seen) for verdict in verdicts), Counter())
