"""Which stages the gate repeats, when it is green, and what the search prints. The stages are one-liners."""

import subprocess
import sys
from importlib.util import module_from_spec, spec_from_file_location

import pytest

from tests.support import REPOSITORY
from tests.support.programs import needs

pytestmark = needs("git")


@pytest.fixture
def nightly(tmp_path, monkeypatch):
    """Return the script as a module that works in an empty repository."""
    spec = spec_from_file_location("nightly", REPOSITORY / "scripts/nightly.py")
    module = module_from_spec(spec)
    monkeypatch.setitem(sys.modules, "nightly", module)
    spec.loader.exec_module(module)
    module.ROOT = tmp_path
    subprocess.run(["git", "init", "--quiet", tmp_path], check=True)
    return module


@pytest.fixture
def gate(nightly, tmp_path, capsys):
    """Return a function that runs a gate of two stages. Each passes if its file says "good"."""
    stages = [nightly.Stage(name, f"echo {name} >>ran; grep good {name}", (name,)) for name in ("a", "b")]
    (tmp_path / "a").write_text("good")
    (tmp_path / "b").write_text("bad")

    def run(*names):
        (tmp_path / "ran").write_text("")
        has_passed = nightly.run_gate(stages, names, tmp_path / "logs")
        return (tmp_path / "ran").read_text().split(), has_passed, capsys.readouterr().out.splitlines()[-1]

    return run


def test_gate_repeats_only_the_stages_that_a_fix_affects(gate, tmp_path):
    assert gate() == (["a", "b"], False, "The gate isn't green. It lacks: b")
    (tmp_path / "b").write_text("good")
    assert gate() == (["b"], True, "The gate is green.")
    assert gate() == ([], True, "The gate is green.")
    (tmp_path / "a").write_text("bad")
    assert gate() == (["a"], False, "The gate isn't green. It lacks: a")


def test_one_stage_runs_alone_and_does_not_make_the_gate_green(gate, tmp_path):
    assert gate("a") == (["a"], True, "The gate isn't green. It lacks: b")
    (tmp_path / "a").write_text("good, but changed")
    (tmp_path / "b").write_text("good")
    assert gate("b") == (["b"], True, "The gate isn't green. It lacks: a")


def test_pass_does_not_count_if_files_changed_during_the_stage(nightly, tmp_path):
    stages = [nightly.Stage("a", "echo good >a; grep good a", ("a",))]
    for _ in range(2):
        (tmp_path / "a").write_text("bad")
        assert not nightly.run_gate(stages, (), tmp_path / "logs")


def test_test_file_affects_only_the_stages_that_select_it(nightly, tmp_path):
    (tests := tmp_path / "tests").mkdir()
    (tests / "test_one.py").write_text("def test_first(): pass")
    (tests / "test_two.py").write_text("def test_second(): pass")
    stage = nightly.Stage("first", "true", ("aspen",), tests="-k first")

    def digest():
        return nightly.input_digest(stage, nightly.selected_test_files(stage))

    before = digest()
    (tests / "test_two.py").write_text("def test_second(): assert True")
    assert digest() == before
    (tests / "test_two.py").write_text("def test_first_again(): pass")
    assert digest() != before


def test_search_prints_a_command_for_each_finding(nightly):
    stages = {stage.name: stage for stage in nightly.search(7)}
    output = "FAILED tests/kv/test_a.py::test_b[1-x y] - no\nFAILED tests/kv/test_a.py::test_b[2] - no\n"
    assert nightly.findings(stages["wheel-tests"], output) == [
        "make test-installed ARGS=\"--nightly --seed 7 -m '' tests/kv/test_a.py::test_b\""
    ]
    assert nightly.findings(stages["simulator"], "seed 9 FAILED: x\n") == ["make sim START=9 SEEDS=1"]
    assert nightly.findings(stages["lost-disks"], "a write was lost") == ['make lost-disks ARGS="--seed 7"']
