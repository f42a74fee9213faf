"""Tests of the tooling behind `make mutants`, and of the completeness of its records."""

import subprocess
import sys

import pytest

from aspen.raft.core import progress, replication, step
from tests.sim import mutants
from tests.support.sim.mutation import Patch, mutated

pytestmark = pytest.mark.source  # the simulator replaces parts of the Raft core


def test_records_match_mutations():
    """After changing the core, update the records with `make mutants ARGS=--record`."""
    words = {function: line.split() for function, line in mutants.read(mutants.FOUND).items()}
    expected = {function: len(its) for function, its in mutants.by_function().items()}
    assert {function: len(its) - its.count("?") for function, its in words.items()} == expected
    excused = {each.full_name for each, its in mutants.recorded().items() if its == ["-"]}
    assert excused == mutants.read(mutants.REASONS).keys()


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("tests", "code", "expected_output"),
    [("test_wire.py", 0, "0 not found"), ("test_progress.py", 1, "NOT FOUND: messages.py:")],
)
def test_undetected_mutation_fails_the_run(tests, code, expected_output):
    options = ["_is_node", "--anew", "--seeds", "0", "--tests", str(mutants.TESTS / "raft" / tests)]
    done = subprocess.run([sys.executable, mutants.__file__, *options], capture_output=True, text=True)
    assert (done.returncode, expected_output in done.stdout) == (code, True), done.stdout + done.stderr


def test_known_bug_is_patched_everywhere_and_reverted():
    original = progress.joint_committed_index
    handler = step._handle_check_quorum
    with mutated("joint_commit_by_one_half"):
        assert replication.joint_committed_index is not original
        assert progress.joint_committed_index is not original
    with mutated("deaf_leader_stays"):
        assert handler not in step._HANDLERS.values()
    assert replication.joint_committed_index is progress.joint_committed_index is original
    assert handler in step._HANDLERS.values()


def test_patching_a_missing_function_is_an_error():
    patch = Patch()
    with pytest.raises(LookupError):
        patch.function(lambda: None, lambda: None)
    with pytest.raises(KeyError):
        patch.attribute(progress, "no_such_name", None)
