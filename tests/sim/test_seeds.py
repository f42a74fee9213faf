"""Simulations of the unmodified core, and the tools that run them. `make sim` runs more seeds."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.sim.mutants import BUGS, Mutant, recorded
from tests.support.sim.campaign import replay_command, run_seeds, total_seen, unequal_hashes
from tests.support.sim.profile import Fault

pytestmark = pytest.mark.source  # the simulator replaces parts of the Raft core

RUN = Path(__file__).parent / "run.py"
SEEDS = range(1, 31)


def test_all_invariants_hold():
    verdicts = list(run_seeds(SEEDS))
    failed = [each for each in verdicts if each.invariant]
    failures = [f"{each.invariant}: {each.detail}\n  {replay_command(each.seed)}" for each in failed]
    assert not failures, "\n".join(failures)
    seen = total_seen(verdicts)
    assert all(seen[f"fault {fault.value}"] for fault in Fault)
    assert all(seen[what] for what in ("disk errors found", "fault bit_flip", "transactions undone"))
    assert all(seen[what] for what in ("learners' logs lost", "voters' disks lost"))
    assert all(seen[what] for what in ("changes made", "leader reads ok"))
    assert all(seen[what] for what in ("writes proposed again", "proposals rejected"))
    assert min(seen["snapshots installed"], seen["transfers asked"]) > len(SEEDS)
    assert seen["configurations"] > 5 * len(SEEDS)
    assert seen["terms with a leader"] > 5 * len(SEEDS)
    assert seen["operations ok"] > 100 * len(SEEDS)


def test_a_run_does_not_depend_on_hash_seeds():
    assert unequal_hashes([100]) == []


def test_a_failing_seed_prints_the_command_that_replays_it():
    name = "skips_log_check"  # one that takes a while to show
    (seed,) = recorded()[Mutant(BUGS, name)]
    options = ["--start", seed, "--mutation", name]
    failed = subprocess.run([sys.executable, str(RUN), *options], capture_output=True, text=True, check=False)
    assert failed.returncode == 1
    assert f"seed {seed} FAILED: " in failed.stdout
    command = failed.stdout.split("replay: ")[1].splitlines()[0]
    replayed = subprocess.run(command.split(), capture_output=True, text=True, check=False)
    assert replayed.returncode == 1
    invariant = failed.stdout.split("FAILED: ")[1].splitlines()[0]
    assert replayed.stdout.splitlines()[-1] == invariant
    assert any("APP term" in line for line in replayed.stdout.splitlines())
