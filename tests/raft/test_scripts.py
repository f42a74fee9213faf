"""Runs Aspen's Raft scripts, and etcd-raft's scripts if they are available."""

from pathlib import Path

import pytest

from tests.raft.run_scripts import main
from tests.support.outside_files import outside_folder
from tests.support.raft.scripts.runner import run_script, scripts_in

OWN = Path(__file__).parent / "scripts"
REFERENCE, needs_reference = outside_folder("raft")


@pytest.mark.parametrize("path", scripts_in(OWN), ids=lambda path: path.stem)
def test_own_script(path):
    tally = run_script(path)
    assert tally.cases
    assert not tally.t2, "\n".join(map(str, tally.t2))


@needs_reference
@pytest.mark.parametrize("folder", ["quorum", "confchange", "interaction"])
def test_reference_scripts(folder):
    scripts = scripts_in(REFERENCE / folder)
    assert scripts
    for path in scripts:
        tally = run_script(path)
        assert not tally.t1, "\n".join(map(str, tally.t1))
        assert not tally.t2, "\n".join(map(str, tally.t2))


def test_mismatch_is_reported_in_its_tier(tmp_path):
    path = tmp_path / "differs.txt"
    path.write_text(
        "add-nodes 1 voters=(1) index=2\n----\nok\n\n"
        "raft-state\n----\n1: StateLeader (Voter) Term:9 Lead:1\n\n"
        "stabilize\n----\nsomething\n"
    )
    tally = run_script(path)
    assert str(tally) == "T1 0/1 T2 1/3"


def test_runner_prints_diffs_and_a_summary(tmp_path, capsys):
    (tmp_path / "inner").mkdir()
    good = "committed cfg=(1) idx=(7)\n----\n     idx\n>      7    (id=1)\n7\n"
    (tmp_path / "inner" / "good").write_text(good)
    (tmp_path / "bad.txt").write_text("simple\nv1\n----\nvoters=(2)\n1: StateProbe match=0 next=1\n")
    (tmp_path / "broken.txt").write_text("campaign 1\n")
    (tmp_path / "README.md").write_text("no script")
    assert main([str(tmp_path)]) == 1
    lines = capsys.readouterr().out.splitlines()
    assert lines[-1] == "scripts: T1 0/0 T2 1/3"
    assert "-voters=(2)" in lines
    assert "+voters=(1)" in lines
    assert main([str(tmp_path / "inner")]) == 0
    assert capsys.readouterr().out.endswith("scripts: T1 0/0 T2 1/1\n")
    (tmp_path / "empty").mkdir()
    assert main([str(tmp_path / "empty")]) == 2
