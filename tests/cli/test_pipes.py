"""A pipe gets a terminal's words, rows and columns, and nothing else."""

import json
import re

import pytest

from tests.support.cli.runner import Exit, aspen, on_terminal
from tests.support.real_node import node_in_thread, url_of


def shown(*arguments, code=0) -> list[list[str]]:
    """Return the cells that a terminal shows."""
    lines = re.sub(r"\x1b\[[0-9;]*m", "", on_terminal(*arguments, code=code)).splitlines()
    return [re.split(" {3,}", line.strip()) for line in lines if line.strip(" ─")]


def piped(*arguments, code=0, says="") -> list[list[str]]:
    """Return the cells that a pipe gets, after checking that a terminal shows the same."""
    rows = [line.split("\t") for line in aspen(*arguments, code=code, says=says).stdout.splitlines()]
    assert [list(filter(None, row)) for row in rows] == shown(*arguments, code=code)
    return rows


@pytest.fixture
def node(fake_node, monkeypatch):
    monkeypatch.setenv("ASPEN_ADDR", fake_node.url)
    return fake_node


def test_members_are_up_or_down(node):
    node.silent = {3}
    node.diverged = {2}
    rows = piped("cluster", "status", says="leader is node 1")
    assert [row[4] for row in rows] == ["state", "up", "diverged", "down"]


def test_members_are_in_sync(node):
    members = [
        {"node_id": 1, "state": "in_sync", "hash": "ab", "reached": True},
        {"node_id": 2, "state": "no_hash_yet", "hash": None, "reached": True},
        {"node_id": 3, "state": "down", "hash": None, "reached": False},
    ]
    node.check = {"index": 7, "consistent": False, "members": members}
    rows = piped("cluster", "check", "--timeout", "1ms", code=Exit.UNAVAILABLE, says="state at index 7")
    assert [row[1] for row in rows] == ["state", "in sync", "no hash yet", "down"]


def test_commands_of_a_real_node(tmp_path, monkeypatch):
    with node_in_thread(tmp_path / "node") as running:
        monkeypatch.setenv("ASPEN_ADDR", url_of(running.node))
        created = aspen("zone", "create", "x.test", "--ns", "ns.example.net")
        assert created.stdout == "created x.test. with 2 records, serial 1\n"
        assert piped("zone", "log", "x.test")[0] == ["serial", "time (UTC)", "by", "source", "changes"]
        assert piped("zone", "list")[1] == ["x.test.", "1", "2"]
        assert aspen("zone", "show", "x.test", says="x.test.").stdout.startswith("setting\tvalue\n")
        checks = [row[0] for row in piped("health", says="ready")]
        assert checks[1:] == [
            check["name"] for check in json.loads(aspen("health", "--json").stdout)["checks"]
        ]
        assert {"disk_writer", "replication", "data_integrity", "store_size", "open_files"} < set(checks)
        aspen("cluster", "backup", "backup")
    assert piped("cluster", "verify", "backup", says="backup: complete")[0] == ["table", "rows"]
