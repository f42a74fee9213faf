"""A terminal shows the usual terms, and a pipe keeps the words that scripts match."""

import re

import pytest

from tests.support.cli.fake_node import STATUS
from tests.support.cli.runner import Exit, aspen, on_terminal
from tests.support.real_node import node_in_thread, url_of


def shown(*arguments, code=0) -> str:
    """Return what a terminal shows, without styles, and with a bar between the cells of a table."""
    lines = re.sub(r"\x1b\[[0-9;]*m", "", on_terminal(*arguments, code=code)).splitlines()
    return "".join(re.sub(" {3,}", "|", line.strip()) + "\n" for line in lines)


def piped(*arguments, code=0) -> str:
    return aspen(*arguments, code=code).stdout.replace("\t", "|")


@pytest.fixture
def node(fake_node, monkeypatch):
    monkeypatch.setenv("ASPEN_ADDR", fake_node.url)
    return fake_node


def test_members_are_up_or_down(node):
    node.silent = {3}
    node.diverged = {2}
    states = re.compile(r":7300\|(\w+)\|")
    assert states.findall(shown("cluster", "status")) == ["up", "diverged", "down"]
    assert states.findall(piped("cluster", "status")) == ["heard", "diverged", "silent"]


def test_replicas_are_in_sync(node):
    members = [
        {"node_id": 1, "state": "alike", "hash": "ab", "reached": True},
        {"node_id": 2, "state": "silent", "hash": None, "reached": True},
        {"node_id": 3, "state": "silent", "hash": None, "reached": False},
    ]
    node.check = {"index": 7, "alike": False, "members": members}
    command = ("cluster", "check", "--timeout", "1ms")
    screen = shown(*command, code=Exit.UNAVAILABLE)
    assert "1|in sync|ab|db-1\n2|no hash yet|–|db-2\n3|down|–|db-3\n" in screen
    assert piped(*command, code=Exit.UNAVAILABLE) == (
        "state at index 7:\nnode|state|hash|name\n"
        "1|alike|ab|db-1\n2|silent|–|db-2\n3|silent, not reached|–|db-3\n"
    )


def test_checks_have_titles(node):
    hidden = "the check `followed` is degraded: an administrator can see why with `aspen health`"
    checks = [
        {"name": "map", "status": "healthy", "reason": ""},
        {"name": "chains", "status": "healthy", "reason": ""},
        {"name": "followed", "status": "degraded", "reason": hidden},
        {"name": "from_a_newer_node", "status": "healthy", "reason": ""},
    ]
    node.documents["/health"] = {"status": "degraded", "ready": True, "checks": checks}
    assert (
        "store size|healthy|–\nDNSSEC chain of trust|healthy|–\n"
        f"secondary zones|degraded|{hidden.replace('followed', 'secondary zones')}\n"
        "from_a_newer_node|healthy|–\n"
    ) in shown("health")
    assert piped("health") == (
        "degraded, ready\ncheck|status|reason\nmap|healthy|–\nchains|healthy|–\n"
        f"followed|degraded|{hidden}\nfrom_a_newer_node|healthy|–\n"
    )


def test_doctor_shows_no_identifiers(node):
    names = ("map", "chains", "followed", "front_end", "internal_errors", "resolvers", "forward_rules")
    checks = [{"name": name, "status": "healthy", "reason": ""} for name in names]
    node.documents = {
        "/health": {"checks": checks},
        "/v1/cluster/status": {**STATUS, "members": [], "refusals": {"wrong_cookie": 3}},
        "/v1/peers": {"neighbours": 0, "refused": {}, "peers": []},
        "/v1/problems": {"problems": [], "not_checked": []},
    }
    command = ("doctor", "--addr", node.url)
    screen = shown(*command, code=Exit.FAILED)
    assert "✓|secondary zones|no secondary zone is failing to refresh\n" in screen
    assert "(wrong cluster secret, 3 times since startup)" in screen
    assert re.findall(r"\|\w+_\w+\||\b(?:followed|chains|map|silent)\b|cookie", screen) == []
    pipe = piped(*command, code=Exit.FAILED)
    assert "".join(f"✓|{name}|is healthy\n" for name in names) in pipe
    assert "(wrong_cookie, 3 times since startup)" in pipe


def test_secondary_zone_names_its_primaries(node):
    status = {"primaries": ["192.0.2.1:53"], "refreshed_at_ms": 0, "expired": False, "error": ""}
    zone = {"name": "x.test.", "serial": 1, "records": 2, "settings": {"enabled": True}, "follows": status}
    node.documents["/v1/zones"] = {"zones": [zone], "more": False}
    assert "x.test.|1|2|secondary of 192.0.2.1:53, " in shown("zone", "list")
    assert "x.test.|1|2|follows 192.0.2.1:53, " in piped("zone", "list")


def test_history_has_a_source_and_a_backup_has_rows(tmp_path, monkeypatch):
    with node_in_thread(tmp_path / "node") as running:
        monkeypatch.setenv("ASPEN_ADDR", url_of(running.node))
        aspen("zone", "create", "x.test", "--ns", "ns.example.net")
        assert "serial|time (UTC)|by|source|changes\n" in shown("zone", "log", "x.test")
        assert piped("zone", "log", "x.test").startswith("serial|time (UTC)|by|way|changes\n")
        aspen("cluster", "backup", "backup")
    for run, word in ((shown, "rows"), (piped, "pairs")):
        summary = run("cluster", "verify", "backup")
        assert re.match(rf"backup: complete; \d+ {word} in \d+ chunks", summary)
        assert f"\ntable|{word}\n" in summary
        restored = run("cluster", "restore", "backup", "--data-dir", word, "--node-id", 1)
        assert re.match(rf"restored \d+ {word} \(state at index", restored)
