"""Tests for the requests, output and exit codes of `aspen cluster`."""

import io
import json
import socket
from unittest.mock import Mock

import pytest

from aspen.base.limits import CONTROL_MS
from aspen.cli.cluster.members import CONTROL_PROGRESS_MS
from aspen.cli.root import app
from aspen.errors import JoinError
from aspen.identity import Identity
from tests.support.cli.runner import aspen
from tests.support.waiting import OUTLASTS_STALL_MS

IDENTITY = Identity.from_seed(b"\2" * 32)
KEY = IDENTITY.endpoint_id.hex()
FOUR = f"4@{IDENTITY.z32}@192.0.2.4:7300"
MEMBER = {"node_id": 4, "endpoint_id": KEY, "addresses": ["192.0.2.4:7300"]}
V6 = "[2001:db8::4]:7300"
LOOK = {"timeout_ms": CONTROL_PROGRESS_MS}


@pytest.fixture
def at_terminal(monkeypatch, capsys):
    """Return a function that runs a command on a simulated terminal and returns its exit code and output."""

    def run(arguments, typed=""):
        monkeypatch.setattr("sys.stdin", type("Keyboard", (io.StringIO,), {})(typed))
        for stream in ("stdin", "stdout", "stderr"):
            monkeypatch.setattr(f"sys.{stream}.isatty", lambda: True)
        with pytest.raises(SystemExit) as ended:
            app(arguments)
        return ended.value.code, "".join(capsys.readouterr())

    return run


@pytest.mark.parametrize(
    ("line", "body"),
    [
        ("init", {"members": []}),
        (f"init --member {FOUR}", {"members": [MEMBER]}),
        (f"add-learner {FOUR}", MEMBER | LOOK),
        (f"add-learner 4@{KEY}@{V6} --timeout 0.5", MEMBER | {"addresses": [V6], "timeout_ms": 500}),
        ("promote 4", {"node_id": 4} | LOOK),
        ("remove DB-3 --timeout 0", {"node_id": 3, "timeout_ms": 0}),
        ("change-membership 1 192.0.2.2 192.0.2.3:7300 4", {"members": [1, 2, 3, 4]} | LOOK),
        ("transfer-leader db-2", {"node_id": 2} | LOOK),
    ],
)
def test_membership_commands_send_the_request_and_print_the_status(line, body, fake_node):
    arguments = line.split()
    result = aspen("cluster", *arguments, "--addr", fake_node.url)
    assert fake_node.changes == [(arguments[0], body)]
    assert "leader is node 1" in result.stderr
    assert "voter, leader" in result.stdout
    as_json = json.loads(aspen("cluster", *arguments, "--json", "--addr", fake_node.url).stdout)
    assert [member["node_id"] for member in as_json["members"]] == [1, 2, 3]


@pytest.mark.parametrize(
    ("text", "exit_code", "says"),
    [
        ("db-4", 3, "'db-4' is not a member. Members: node 1 (db-1, 192.0.2.1:7300), node 2"),
        ("", 3, "'' is not a member"),
        ("y" * 52, 2, "could be node 1 (db-1, 192.0.2.1:7300), node 2"),
        ("y" * 52, 2, "use the node ID; node 3 (db-3, 192.0.2.3:7300) is unreachable"),
    ],
)
def test_unknown_or_ambiguous_member_is_rejected(text, exit_code, says, fake_node):
    fake_node.silent = {3}
    aspen("cluster", "remove", text, "--yes", "--addr", fake_node.url, code=exit_code, says=says)
    assert fake_node.changes == []


@pytest.mark.parametrize("arguments", [["remove", "db-1"], ["change-membership", "2", "3"]])
def test_removing_a_healthy_member_asks_if_another_is_unreachable(arguments, fake_node, at_terminal):
    command = ["cluster", *arguments, "--addr", fake_node.url]
    fake_node.silent = {2}
    warning = "node 1 (db-1, 192.0.2.1:7300) is healthy, node 2 (db-2, 192.0.2.2:7300) is unreachable."
    refused = aspen(*command, code=1, says=warning)
    assert fake_node.changes == []
    assert "--yes" in refused.stderr
    assert (at_terminal(command, "\n")[0], fake_node.changes) == (1, [])
    code, prompt = at_terminal(command, "y\n")
    assert (code, len(fake_node.changes), warning in prompt) == (0, 1, True)
    for fake_node.silent in ({1, 2}, {1}):
        aspen(*command)


def test_status_shows_a_disk_fault(fake_node):
    fake_node.disk_faults = {2: "full"}
    assert "disk-full" in aspen("cluster", "status", "--addr", fake_node.url).stdout


def test_removing_a_healthy_member_asks_if_another_has_a_disk_fault(fake_node):
    fake_node.disk_faults = {2: "stalled"}
    aspen("cluster", "remove", "1", "--addr", fake_node.url, code=1, says="is unable to write to disk.")
    aspen("cluster", "remove", "2", "--addr", fake_node.url)


def test_status_shows_a_diverged_member(fake_node):
    fake_node.diverged = {2}
    assert "diverged" in aspen("cluster", "status", "--addr", fake_node.url).stdout


def test_removing_a_healthy_member_asks_if_another_has_diverged(fake_node):
    fake_node.diverged = {2}
    aspen("cluster", "remove", "1", "--addr", fake_node.url, code=1, says="is damaged.")
    aspen("cluster", "remove", "2", "--addr", fake_node.url)


def test_blocked_change_reports_the_reason(fake_node):
    fake_node.refusals = ["the members are unchanged: node 2 is silent"]
    result = aspen("cluster", "remove", "3", "--addr", fake_node.url)
    assert result.stderr.startswith("waiting up to 29 s: node 2 (db-2) is silent\nnode 2 · ")
    assert sum(body["timeout_ms"] for _, body in fake_node.changes) == CONTROL_MS
    fake_node.reset()
    fake_node.refusals = ["the members are unchanged: node 2 is silent"] * 2
    says = "aspen: the members are unchanged: node 2 (db-2) is silent; "
    says += "the leader changed from node 1 (db-1) to node 2 (db-2)\n"
    aspen("cluster", "remove", "3", "--addr", fake_node.url, code=1, says=says)


def test_wrong_usage_changes_nothing(fake_node):
    members = ["add-learner", "add-learner 4", "add-learner four@key", "add-learner 4@not-a-key@h:1"]
    others = ["init --member 4@", "promote 0", "promote", "change-membership", "remove 1 --timeout -1"]
    for line in members + others:
        aspen("cluster", *line.split(), "--addr", fake_node.url, code=2)
    assert fake_node.changes == []


@pytest.mark.parametrize(
    ("exit_code", "problems"),
    [
        (1, [(400, "invalid_request"), (409, "not_initialized"), (409, "failed")]),
        (4, [(503, "timeout"), (503, "not_leader")]),
        (5, [(503, "outcome_unknown"), (500, "internal"), (0, "")]),
    ],
)
def test_exit_code_shows_whether_the_change_was_applied(exit_code, problems, fake_node):
    for status, code in problems:
        fake_node.problem = (status, {"error": code, "reason": "so it is"} if status else "")
        assert aspen("cluster", "promote", "4", "--addr", fake_node.url, code=exit_code).stdout == "", code


def test_snapshot(fake_node):
    assert "from index 39" in aspen("cluster", "snapshot", "--addr", fake_node.url).stdout
    assert (
        json.loads(aspen("cluster", "snapshot", "--json", "--addr", fake_node.url).stdout)["first_index"]
        == 39
    )


def test_empty_ticket_is_reported():
    aspen("cluster", "join", "", code=2, says="the ticket is empty")


@pytest.mark.parametrize("columns", [40, 80, 120])
def test_endpoint_id_is_never_truncated(columns, monkeypatch, at_terminal, fake_node):
    monkeypatch.setenv("COLUMNS", str(columns))
    assert at_terminal(["cluster", "status", "--addr", fake_node.url])[1].count("y" * 52) == 3


@pytest.mark.parametrize(
    ("states", "exit_code"),
    [(["in_sync", "in_sync"], 0), (["in_sync", "differs", "down"], 1), (["in_sync", "down"], 4)],
)
def test_check_reports_diverged_members(states, exit_code, fake_node, monkeypatch):
    monkeypatch.setattr("aspen.cli.cluster.commands.HASH_CHECK_PROGRESS_MS", 50)
    monkeypatch.setattr("aspen.base.limits.HASH_CHECK_UNREACHABLE_TIMEOUT_MS", OUTLASTS_STALL_MS)
    members = [{"node_id": n, "state": each, "reached": each != "down"} for n, each in enumerate(states, 1)]
    for member in members:
        member["hash"] = f"{member['node_id']:064x}" if member["reached"] else None
    fake_node.check = {"index": 77, "consistent": set(states) == {"in_sync"}, "members": members}
    result = aspen("cluster", "check", "--addr", fake_node.url, code=exit_code)
    assert "index 77" in result.stderr
    for state in states:
        assert state.replace("_", " ") in result.stdout
    monkeypatch.setattr("aspen.base.limits.HASH_CHECK_UNREACHABLE_TIMEOUT_MS", 90)
    as_json = aspen("cluster", "check", "--timeout", "2", "--json", "--addr", fake_node.url, code=exit_code)
    assert json.loads(as_json.stdout) == fake_node.check
    bodies = [body for _, body in fake_node.changes]
    assert max(body["timeout_ms"] for body in bodies) == 50
    if "down" in states:  # the command polls briefly and reports progress
        assert {name: body[name] for body in bodies for name in body if name != "timeout_ms"} == {"index": 77}
        assert "node 1 (db-1) has hashed its state" in result.stderr
        assert f"waiting for node {len(states)} (db-{len(states)}), which is down" in result.stderr
    else:
        assert (len(bodies), result.stderr) == (2, "state at index 77:\n")


def test_join_errors_map_to_exit_codes(closed, monkeypatch):
    refusals = ("forged", "expired", "not_yet", "foreign", "node_id_taken", "removed", "wrong_cookie", "full")
    expected = {"malformed": 2, "unreachable": 4} | dict.fromkeys(refusals, 1)
    monkeypatch.setattr(socket, "getaddrinfo", Mock(side_effect=[JoinError(code, "") for code in expected]))
    for exit_code in expected.values():
        aspen("peers", "--addr", closed, code=exit_code)


@pytest.mark.parametrize(
    ("answer", "code", "reason"),
    [
        ((200, "no backup at all"), 1, "not an Aspen backup"),
        ((200, ""), 1, "too short"),
        ((0, ""), 4, "no response"),
        ((503, {"error": "overloaded", "reason": "one is being made"}), 4, "one is being made"),
        ((409, {"error": "not_initialized", "reason": "no cluster"}), 1, "no cluster"),
    ],
)
def test_incomplete_backup_keeps_the_previous_file(fake_node, tmp_path, answer, code, reason):
    fake_node.problem = answer
    (file := tmp_path / "aspen.backup").write_bytes(b"yesterday's")
    aspen("cluster", "backup", file, "--addr", fake_node.url, code=code, says=reason)
    assert file.read_bytes() == b"yesterday's"
    assert [path.name for path in tmp_path.iterdir()] == ["aspen.backup"]
