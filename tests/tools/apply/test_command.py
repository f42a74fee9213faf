"""What `aspen apply` prints, and its exit codes."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest

from aspen.errors import ClientOutcomeUnknown
from tests.cli.test_views import sh
from tests.support.real_node import node_in_thread, url_of
from tests.tools.apply.test_apply import HEAD, ZONE


@pytest.fixture
def toml(tmp_path: Path, monkeypatch: Any) -> Iterator[Path]:
    monkeypatch.chdir(tmp_path)
    Path("a.zone").write_text(HEAD)
    with node_in_thread(tmp_path / "node", admin_token="a" * 32) as running:
        monkeypatch.setenv("ASPEN_ADDR", url_of(running.node))
        monkeypatch.setenv("ASPEN_ADMIN_TOKEN", "a" * 32)
        yield Path("dns.toml")


def test_signing_that_the_file_omits_is_drift(toml: Path) -> None:
    toml.write_text(ZONE + 'dnssec.parents = ["127.0.0.1:5399"]')
    sh("apply .")
    toml.write_text(ZONE)
    sh("apply . --dry-run --exit-code", 6)
    sh("apply . --dry-run", 2, "add dnssec = true")


def test_an_interrupted_run_asks_to_be_repeated(toml: Path, monkeypatch: Any) -> None:
    toml.write_text(ZONE)
    lost = ClientOutcomeUnknown(0, "outcome_unknown", "the connection was lost")
    monkeypatch.setattr("aspen.tools.apply.applying.make_step", AsyncMock(side_effect=lost))
    sh("apply .", 5, "Run the command again")


def test_a_plan_says_what_it_has_not_compared(toml: Path) -> None:
    toml.write_text('[grants."user:x"]\nadmin = true')
    token = sh("token create plan --read 'zone:*'").split()[0]
    assert "Not compared, for lack of permission: grants." in sh(f"apply . --dry-run --token {token}")


def test_only_the_changes_and_the_outcome_go_to_standard_output(toml: Path) -> None:
    toml.write_text(ZONE)
    sh("view set lab --network 10.0.0.0/8")
    sh("apply . --dry-run", says="Records: 2 to create, 0 to change, 0 to delete. Other objects: 1 to create")
    output = sh("apply .", says="Cluster: http://")
    assert [line[:11] for line in output.splitlines()] == [
        "create zone",
        *["+ a.test. 3"] * 2,
        "",
        "Applied 1 s",
    ]
    assert (
        sh("apply . --dry-run --exit-code", says="kept without --prune: view lab") == "Nothing to change.\n"
    )
    Path("a.zone").write_text(HEAD + "www. A 192.0.2.1")
    sh("apply . --dry-run --strict", 1, "outside the zone")


def test_files_are_checked_offline(tmp_path: Path, monkeypatch: Any) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("ASPEN_ADDR", "http://127.0.0.1:1")
    Path("dns.toml").write_text(ZONE)
    Path("a.zone").write_text(HEAD + "blog CNAME pages.example.net")
    assert sh("apply . --offline", says="trailing dot") == "The files are valid, with 1 warning.\n"
    sh("apply . --offline --strict", 1, "trailing dot")
    sh("apply . --offline --prune", 2, "need a cluster")
