"""Runs the documented Makefile targets in a checkout on an isolated machine.

Slow targets get a smaller workload through their variables. `.ci/run` runs the whole `make test`.
"""

import re
import shutil
import sys

import pytest

from tests.support.cli.documented import ROOT, blocks_for
from tests.support.lab.machines import Machine, on_one_lan
from tests.support.programs import needs

pytestmark = [pytest.mark.slow, pytest.mark.root, needs("make")]

READY = "Aspen is ready"
SERIAL = {"PYTEST_XDIST_AUTO_NUM_WORKERS": "0"}
REDUCED_WORKLOADS = {
    "make fmt": {},
    "make bench": {"ARGS": "net --seconds=0.1", "SOURCE": "1"},  # compiling takes minutes
    'make test ARGS="tests/cluster': {},
    "make test ARGS=tests/raft": {"PYTEST_ADDOPTS": "-k quorum", **SERIAL},
    "make scripts": {},
    "make sim": {"SEEDS": "2"},
    "make mutants": {"ARGS": "answers_before_persist"},
    "make faults": {"SECONDS": "1", "ARGS": "--clients 2 --publishers 1 --faults kill"},
}
"""Maps a command prefix to the environment variables that shorten its run."""


@pytest.fixture(scope="module")
def checkout(tmp_path_factory):
    """Yield a machine with a copy of the repository and an up-to-date virtual environment."""
    with on_one_lan(tmp_path_factory.mktemp("checkout"), 1) as (machine,):
        ignored = shutil.ignore_patterns(".*", "build", "dist", "node_modules")
        shutil.copytree(ROOT, machine.home, ignore=ignored, dirs_exist_ok=True)
        machine.run(f"mkdir .venv && ln -s {sys.prefix}/{{bin,lib,pyvenv.cfg}} .venv")
        machine.run("touch .venv/{.installed,.installed-test}")
        machine.run("mkdir -p build/released-libraries && touch build/released-libraries/.installed")
        yield machine


def lines(block: str) -> list[str]:
    """Return the block's commands without their comments."""
    return [line.partition(" #")[0].rstrip() for line in block.splitlines()]


def run_target(checkout: Machine, command: str) -> str:
    """Run a make command with its reduced workload and return the output."""
    (variables,) = [
        variables for prefix, variables in REDUCED_WORKLOADS.items() if command.startswith(prefix)
    ]
    return checkout.run(command, **variables)


def test_make_alone_lists_the_main_targets(checkout):
    targets = re.findall(r"^make (\S+)", checkout.run("make"), re.MULTILINE)
    assert targets == ["run", "test", "lint", "fmt", "docs", "bench", "install", "ci"]
    checkout.run(f"make --dry-run {' '.join(targets)}")


def test_only_test_setup_installs_debian_packages(checkout):
    assert "test-programs.sh" not in checkout.run("make --dry-run --always-make run test lint")
    assert "test-programs.sh" in checkout.run("make --dry-run test-setup")


def test_one_node_from_a_checkout(request, checkout):
    (run,) = lines(blocks_for(request)["README.md"][0])
    running = checkout.start(run, READY)
    assert f"{READY}: 1 node," in running.log()
    running.stop()


def test_three_nodes_from_a_checkout(request, checkout):
    """Start three nodes with `make`, check the command that it runs, and join a fourth node."""
    make, one_more = blocks_for(request)["tutorials/getting-started.md"]
    assert "aspen dev --nodes 3" in checkout.run(f"make --dry-run {make.split()[1]}")
    cluster = checkout.start(make, READY)
    assert f"{READY}: 3 nodes," in cluster.log()
    for place in ("127.0.0.1:5300", "http://127.0.0.1:8082", "127.0.0.1:7302"):
        assert place in cluster.log()
    checkout.start(one_more, "promoted: node 4 is one of 4 voters").stop()
    cluster.stop()


@pytest.mark.nightly
def test_contributor_targets(request, checkout):
    """`make cluster` is covered by another test."""
    targets, one_scenario = blocks_for(request)["contributing.md"]
    outputs = {
        command: run_target(checkout, command) for command in lines(targets) if command != "make cluster"
    }
    assert "bench: net_round_trips aspen=" in outputs["make bench"]
    assert "2 passed" in run_target(checkout, one_scenario)  # over UDP and TCP


@pytest.mark.nightly
@pytest.mark.source  # the simulator replaces parts of the Raft core
def test_raft_verification_targets(request, checkout):
    (targets,) = blocks_for(request)["contributing.md"]
    test, scripts, sim, mutants, faults = (run_target(checkout, command) for command in lines(targets))
    assert " passed" in test
    assert "scripts: T1 " in scripts
    assert "sim: 2 seeds from 1, 0 failed" in sim
    assert "1 mutations, 1 found by the simulator" in mutants
    assert "verdict: ok" in faults
