"""What `aspen apply` prints, and its exit codes."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest

from aspen.errors import ClientOutcomeUnknown
from tests.apply.test_apply import HEAD, ZONE
from tests.cli.test_views import sh
from tests.support.real_node import node_in_thread, url_of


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
    monkeypatch.setattr("aspen.apply.applying.make_step", AsyncMock(side_effect=lost))
    sh("apply .", 5, "Run the command again")


def test_a_plan_says_what_it_has_not_compared(toml: Path) -> None:
    toml.write_text('[grants."user:x"]\nadmin = true')
    token = sh("token create plan --read 'zone:*'").split()[0]
    assert "Not compared, for lack of permission: grants." in sh(f"apply . --dry-run --token {token}")
