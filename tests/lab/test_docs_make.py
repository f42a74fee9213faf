"""The targets of the Makefile that README and docs name, in a checkout on a machine that has all ports free.

What takes minutes is given less to do, by the variables that it has for that. `make test` as a whole is what
these tests are part of: `.ci/run` runs it.
"""

import shutil
import sys

import pytest

from tests.support.cli.documented import ROOT, blocks_for
from tests.support.lab.machines import Machine, on_one_lan

pytestmark = pytest.mark.skipif(shutil.which("make") is None, reason="no make")

READY = "Aspen is ready"
LESS = {
    "make test-quick": {"ARGS": "tests/raft/test_progress.py -n 0"},
    "make fmt": {},
    "make bench": {"ARGS": "net --seconds=0.1", "SOURCE": "1"},  # compiling takes minutes
    'make test ARGS="tests/e2e': {},
    "make test ARGS=tests/raft": {"PYTEST_ADDOPTS": "-k quorum"},
    "make scripts": {},
    "make sim": {"SEEDS": "2"},
    "make mutants": {"ARGS": "answers_before_persist"},
    "make faults": {"SECONDS": "1", "ARGS": "--clients 2 --publishers 1 --faults kill"},
}
"""How a command begins → what it is given in the environment."""


@pytest.fixture(scope="module")
def checkout(tmp_path_factory):
    """A machine whose folder holds the repository, its environment made and up to date."""
    with on_one_lan(tmp_path_factory.mktemp("checkout"), 1) as (made,):
        ignored = shutil.ignore_patterns(".*", "__pycache__", "build", "dist", "node_modules")
        shutil.copytree(ROOT, made.home, ignore=ignored, dirs_exist_ok=True)
        made.run(f"mkdir .venv && ln -s {sys.prefix}/{{bin,lib,pyvenv.cfg}} .venv")
        made.run("touch .venv/{.installed,.installed-test,.test-programs}")
        yield made


def lines(block: str) -> list[str]:
    """Its commands, without what they are said to do."""
    return [line.partition(" #")[0].rstrip() for line in block.splitlines()]


def do(checkout: Machine, command: str) -> str:
    """Run it to its end; what it said."""
    (given,) = [given for begin, given in LESS.items() if command.startswith(begin)]
    return checkout.run(command, **given)


def test_one_node_from_a_checkout(request, checkout):
    run, whole_suite = lines(blocks_for(request)["README.md"][0])
    running = checkout.start(run, READY)
    assert f"{READY}: 1 node," in running.log()
    running.stop()
    assert f"\n{whole_suite} " in (ROOT / ".ci" / "run").read_text()


def test_three_nodes_from_a_checkout(request, checkout):
    """By `make`, and by the command that it stands for; and a fourth beside them."""
    make, one_more = blocks_for(request)["tutorials/getting-started.md"]
    assert "aspen dev --nodes 3" in checkout.run(f"make --dry-run {make.split()[1]}")
    cluster = checkout.start(make, READY)
    assert f"{READY}: 3 nodes," in cluster.log()
    for place in ("127.0.0.1:5300", "http://127.0.0.1:8082", "127.0.0.1:7302"):
        assert place in cluster.log()
    checkout.start(one_more, "promoted: node 4 is one of 4 voters").stop()
    cluster.stop()


def test_what_contributors_make(request, checkout):
    """But for `make cluster`, which is run elsewhere."""
    targets, one_scenario = blocks_for(request)["contributing.md"]
    said = {command: do(checkout, command) for command in lines(targets) if command != "make cluster"}
    assert "bench: net_round_trips aspen=" in said["make bench"]
    assert "1 passed" in do(checkout, one_scenario)


def test_what_judges_the_core(request, checkout):
    (targets,) = blocks_for(request)["contributing.md"]
    test, scripts, sim, mutants, faults = (do(checkout, command) for command in lines(targets))
    assert " passed" in test
    assert "scripts: T1 " in scripts
    assert "sim: 2 seeds from 1, 0 failed" in sim
    assert "1 mutations, 1 found by the simulator" in mutants
    assert "verdict: ok" in faults
