"""Lists of any length are written as they are read; what a command reads has a bound."""

import json
import subprocess
import sys
from collections.abc import Callable
from typing import Any

import pytest

from aspen.client import NodeClient
from aspen.client.plain import BlockingNodeClient
from aspen.limits import KV_JSON_BYTES, TICKET_CHARS
from tests.support.cli.runner import Exit, aspen

NO_LEADER = (503, {"error": "no_leader", "reason": "no leader is known"})
LISTS = (("kv", "scan", "--all"), ("zone", "list"), ("record", "list", "a.test"))


@pytest.fixture
def full(node):
    """A node with ten keys, and ten names where a zone or a record is asked for; two fit into a page."""
    node.kv.update({b"k%d" % n: b"v%d" % n for n in range(10)})
    node.zones.extend(f"z{n}.test." for n in range(10))
    node.page_size = 2
    return node


def before_each_request(action: Callable[[], None], monkeypatch: pytest.MonkeyPatch) -> None:
    for client in (NodeClient, BlockingNodeClient):

        async def asked(self: Any, *arguments: Any, ask: Any = client.ask, **options: Any) -> Any:
            action()
            return await ask(self, *arguments, **options)

        monkeypatch.setattr(client, "request", asked)


@pytest.mark.parametrize("command", LISTS)
def test_a_list_is_written_as_it_is_read_and_left_open_if_the_node_is_lost(command, full, monkeypatch):
    written = []  # how much there was on standard output each time that the node was asked
    before_each_request(lambda: written.append(sys.stdout.flush() or sys.stdout.buffer.tell()), monkeypatch)
    told = aspen(*command, "--json", "--addr", full.url)
    document = json.loads(told.stdout)
    assert (told.exit_code, told.stdout) == (0, json.dumps(document, ensure_ascii=False) + "\n")
    assert (len(next(iter(document.values()))), len(written), written[0]) == (10, 5, 0)
    assert written == sorted(set(written))
    lose_after(full, 3, monkeypatch)
    told = aspen(*command, "--json", "--addr", full.url, code=Exit.UNAVAILABLE)
    assert json.loads(told.stderr)["error"] == "no_leader"
    with pytest.raises(json.JSONDecodeError):
        json.loads(told.stdout)
    full.reset()
    assert next(iter(json.loads(aspen(*command, "--json", "--addr", full.url).stdout).values())) == []


@pytest.mark.parametrize("command", LISTS[1:])
@pytest.mark.parametrize("form", [(), ("--json",)])
def test_the_next_node_goes_on_where_one_was_lost(command, form, full, monkeypatch):
    whole = aspen(*command, *form, "--addr", full.url).stdout
    lose_after(full, 3, monkeypatch)
    with type(full)() as other:
        other.zones.extend(full.zones)
        assert aspen(*command, *form, "--addr", full.url, "--addr", other.url).stdout == whole
        assert len(other.requests) == 1


def lose_after(node: Any, requests: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """So many more requests are answered."""
    begun = len(node.requests)

    def lose() -> None:
        if len(node.requests) == begun + requests:
            node.problem = NO_LEADER

    before_each_request(lose, monkeypatch)


@pytest.mark.parametrize("words", ["kv scan --all --json", "kv scan", "kv export -"])
def test_a_reader_that_has_gone_ends_the_command_without_a_word(words, node):
    node.kv.update({b"k%d" % n: b"v" * 1_000 for n in range(1_000)})  # more than a pipe holds
    command = [sys.executable, "-m", "aspen.cli.main", *words.split(), "--addr", node.url]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        process.stdout.read(1)
        process.stdout.close()
        assert (process.stderr.read(), process.wait()) == (b"", Exit.FAILED)


def test_what_nobody_writes_is_refused_in_a_line(node):
    too_long, longer = b" " * KV_JSON_BYTES + b"{}", f"longer than {KV_JSON_BYTES} bytes"
    for command, stdin, says in (
        ("kv import -", b"\n" + too_long, f"line 2: {longer}"),
        ("kv import -", b"[" * 100_000, "line 1: nested too deeply"),
        ("kv import -", b'{"key": ' + b"9" * 5_000 + b"}", "line 1: "),
        ("kv import -", b'{"value": "", "key": [' + b"1," * 100_000 + b"1]}", "key is not text: [1, 1"),
        ("kv txn -", too_long, f"the transaction is {longer}"),
        ("kv txn -", b"[" * 100_000, "nested too deeply"),
        ("kv txn -", b'{"success": [{"key": [[1]]}]}', "contains a list or an object"),
        ("cluster join -", b"a" * (TICKET_CHARS + 1), f"longer than {TICKET_CHARS} bytes"),
        ("cluster join -", b"\xff", "not UTF-8"),
        ("zone key add k --secret-stdin", b"a" * 1_000_000, "standard input is longer than"),
    ):
        where = () if "join" in command else ("--addr", node.url)
        assert len(aspen(*command.split(), *where, code=Exit.USAGE, says=says, stdin=stdin).stderr) < 500
    assert not node.requests
