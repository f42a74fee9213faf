"""Which stages the gate repeats, when it is green, and what the search prints. The stages are one-liners."""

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
    module.git("init", "--quiet")
    (tmp_path / ".gitignore").write_text("build\nran\n__pycache__\n")
    return module


def commit(nightly, *, passes_ci: bool = True) -> None:
    author = ["-c", "user.name=Test", "-c", "user.email=test@example.org"]
    nightly.git("add", ".")
    nightly.git(*author, "commit", "--quiet", "--allow-empty", "--message", "A candidate")
    if passes_ci:
        (record := nightly.ROOT / nightly.CI_RECORD).parent.mkdir(exist_ok=True)
        record.write_text(nightly.git("rev-parse", "HEAD"))


@pytest.fixture
def gate(nightly, tmp_path, capsys):
    """Return a function that commits, and runs a gate of two stages. Each passes if its file says "good"."""
    stages = [nightly.Stage(name, f"echo {name} >>ran; grep good {name}", (name,)) for name in ("a", "b")]
    (tmp_path / "a").write_text("good")
    (tmp_path / "b").write_text("bad")

    def run(*names, passes_ci=True):
        commit(nightly, passes_ci=passes_ci)
        (tmp_path / "ran").write_text("")
        has_passed = nightly.run_gate(stages, names, tmp_path / "build")
        return (tmp_path / "ran").read_text().split(), has_passed, capsys.readouterr().out.splitlines()[-1]

    return run


def test_gate_needs_a_green_ci_on_the_same_commit(nightly, gate, tmp_path):
    (tmp_path / "b").write_text("good")
    refusal = ([], False, "The gate needs a green CI on this commit. Commit any changes, and run: make ci")
    assert gate(passes_ci=False) == refusal
    assert gate("a", "b", passes_ci=False) == (["a", "b"], True, "The gate isn't green. It lacks: a green CI")
    assert gate() == ([], True, "The gate is green.")
    (tmp_path / "uncommitted").touch()
    assert not nightly.has_ci_passed()
    assert gate(passes_ci=False) == refusal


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
        assert not nightly.run_gate(stages, ["a"], tmp_path / "build")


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
    before = digest()
    (tests / "helper.py").write_text("SIZE = 2")
    assert digest() != before


@pytest.mark.parametrize(
    ("file", "addition", "affected"),
    [
        ("docs/how-to/docker.md", "Another sentence.", ""),
        ("docs/how-to/zones.md", "```sh\naspen zone list\n```", "wheel-tests release"),
        ("deploy/helm/aspen/values.yaml", "replicas: 5", "wheel-tests release containers"),
        (
            "aspen/dns/zones/zone.py",
            "pass",
            "wheel-tests quick-tests source-tests findings release containers",
        ),
        ("tests/raft/test_log.py", "pass", "mutations"),
        ("tests/sim/run.py", "pass", "mutations simulator findings"),
    ],
)
def test_change_repeats_only_the_stages_that_read_it(nightly, tmp_path, file, addition, affected):
    def digests():
        return {stage.name: nightly.input_digest(stage, set()) for stage in nightly.GATE}

    (tmp_path / file).parent.mkdir(parents=True)
    (tmp_path / file).write_text("# The beginning\n")
    before = digests()
    (tmp_path / file).write_text(f"# The beginning\n{addition}\n")
    assert [name for name, digest in digests().items() if digest != before[name]] == affected.split()


def test_every_input_of_the_gate_exists(nightly):
    inputs = {pathspec for stage in nightly.GATE for pathspec in stage.inputs}
    assert [each for each in inputs if not any(REPOSITORY.glob(each.removeprefix(":!")))] == []


def test_search_prints_a_command_for_each_finding(nightly):
    stages = {stage.name: stage for stage in nightly.search(7)}
    output = "FAILED tests/kv/test_a.py::test_b[1-x y] - no\nFAILED tests/kv/test_a.py::test_b[2] - no\n"
    assert nightly.findings(stages["wheel-tests"], output) == [
        "make test-installed ARGS=\"--nightly --large --seed 7 -m '' tests/kv/test_a.py::test_b\""
    ]
    assert nightly.findings(stages["simulator"], "seed 9 FAILED: x\n") == ["make sim START=9 SEEDS=1"]
    assert nightly.findings(stages["lost-disks"], "a write was lost") == ['make lost-disks ARGS="--seed 7"']
