"""Tests that long listings are streamed, and that the size of a command's input is limited."""

import json
import subprocess
import sys
from collections.abc import Callable
from typing import Any

import pytest

from aspen.base.limits import KV_JSON_BYTES, TICKET_CHARS
from aspen.client import NodeClient
from aspen.client.plain import BlockingNodeClient
from tests.support.cli.runner import Exit, aspen

pytestmark = pytest.mark.thorough

NO_LEADER = (503, {"error": "no_leader", "reason": "no leader is known"})
LISTS = (("kv", "scan", "--all"), ("zone", "list"), ("record", "list", "a.test"))


@pytest.fixture
def full(fake_node):
    """Return a node with ten keys, ten zones and ten records, which it serves two to a page."""
    fake_node.kv.update({b"k%d" % n: b"v%d" % n for n in range(10)})
    fake_node.zones.extend(f"z{n}.test." for n in range(10))
    fake_node.page_size = 2
    return fake_node


def before_each_request(action: Callable[[], None], monkeypatch: pytest.MonkeyPatch) -> None:
    for client in (NodeClient, BlockingNodeClient):

        async def request(self: Any, *arguments: Any, send: Any = client.request, **options: Any) -> Any:
            action()
            return await send(self, *arguments, **options)

        monkeypatch.setattr(client, "request", request)


@pytest.mark.parametrize("command", LISTS)
def test_listing_is_streamed_and_left_incomplete_if_the_node_fails(command, full, monkeypatch):
    written = []  # size of stdout at each request
    before_each_request(lambda: written.append(sys.stdout.flush() or sys.stdout.buffer.tell()), monkeypatch)
    result = aspen(*command, "--json", "--addr", full.url)
    document = json.loads(result.stdout)
    assert (result.exit_code, result.stdout) == (0, json.dumps(document, ensure_ascii=False) + "\n")
    assert (len(next(iter(document.values()))), len(written), written[0]) == (10, 5, 0)
    assert written == sorted(set(written))
    lose_after(full, 3, monkeypatch)
    result = aspen(*command, "--json", "--addr", full.url, code=Exit.UNAVAILABLE)
    assert json.loads(result.stderr)["error"] == "no_leader"
    with pytest.raises(json.JSONDecodeError):
        json.loads(result.stdout)
    full.reset()
    assert next(iter(json.loads(aspen(*command, "--json", "--addr", full.url).stdout).values())) == []


@pytest.mark.parametrize("command", LISTS[1:])
@pytest.mark.parametrize("form", [(), ("--json",)])
def test_listing_resumes_at_the_next_node(command, form, full, monkeypatch):
    expected = aspen(*command, *form, "--addr", full.url).stdout
    lose_after(full, 3, monkeypatch)
    with type(full)() as other:
        other.zones.extend(full.zones)
        assert aspen(*command, *form, "--addr", full.url, "--addr", other.url).stdout == expected
        assert len(other.requests) == 1


def lose_after(node: Any, requests: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the node fail after this many more requests."""
    initial_count = len(node.requests)

    def lose() -> None:
        if len(node.requests) == initial_count + requests:
            node.problem = NO_LEADER

    before_each_request(lose, monkeypatch)


@pytest.mark.parametrize("words", ["kv scan --all --json", "kv scan", "kv export -"])
def test_broken_pipe_exits_silently(words, fake_node):
    fake_node.kv.update({b"k%d" % n: b"v" * 1_000 for n in range(1_000)})  # more than the pipe buffer
    command = [sys.executable, "-m", "aspen.cli.main", *words.split(), "--addr", fake_node.url]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        process.stdout.read(1)
        process.stdout.close()
        assert (process.stderr.read(), process.wait()) == (b"", Exit.FAILED)


def test_oversized_input_gives_a_short_error(fake_node):
    too_long = b" " * KV_JSON_BYTES + b"{}"
    longer = f"longer than {KV_JSON_BYTES} bytes"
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
        where = () if "join" in command else ("--addr", fake_node.url)
        assert len(aspen(*command.split(), *where, code=Exit.USAGE, says=says, stdin=stdin).stderr) < 500
    assert not fake_node.requests
