"""What `aspen queries` prints for given responses. `tests/nameserver/queries` runs it against real nodes."""

import json
import os
import re
from unittest.mock import AsyncMock

import pytest
from msgspec.structs import replace

from aspen.client import (
    AnsweredQuery,
    QueryCount,
    QueryEvent,
    QueryMember,
    QueryRanking,
    TopQueries,
)
from aspen.errors import ClientError, ClientUnavailable
from tests.support.cli.runner import Exit, aspen, on_terminal
from tests.support.real_node import set_limit

BOTH = (QueryMember(1, "", "ok", ""), QueryMember(2, "ns2", "ok", ""))
ONE = (BOTH[0], QueryMember(2, "ns2", "unreachable", "it didn't answer"))
QUERY = AnsweredQuery(
    time_ms=1_500,
    node_id=2,
    client="10.0.0.7",
    transport="udp",
    name="www.example.com.",
    type="A",
    rcode="NOERROR",
    answers=("A 10.0.0.5",),
    has_more_answers=False,
    source="zone",
    zone="example.com.",
    variant="internal",
    view="internal",
)
FORWARDED = replace(QUERY, name="\x1b.lan.", rcode="NXDOMAIN", answers=(), source="forwarded")


@pytest.fixture(autouse=True)
def narrow_terminal(monkeypatch):
    monkeypatch.setattr("shutil.get_terminal_size", lambda *_, **__: os.terminal_size((80, 24)))


def test_top_marks_estimates_in_a_terminal_and_a_pipe(monkeypatch):
    top = TopQueries(
        window="5m",
        total=2_000,
        exact_per_s=300,
        members=ONE,
        names=QueryRanking((QueryCount("www.test.", 1_500), QueryCount("\x1b.test.", 20)), is_estimate=True),
        clients=QueryRanking((QueryCount("10.0.0.7", 2_000, client_name="pc.lan."),)),
        failing=QueryRanking((QueryCount("bad.test.", 9, "REFUSED"),)),
        errors=QueryRanking((QueryCount("bad.test.", 9, "REFUSED"),)),
        zones=QueryRanking((QueryCount("", 2_000),)),
    )
    monkeypatch.setattr("aspen.client.calls.NodeCalls.queries_top", AsyncMock(return_value=top))
    piped = aspen("queries", "top", says="(ns2) is left out")
    assert piped.stderr.splitlines()[:2] == [
        "2,000 queries on 1 of 2 members since 1970-01-01 00:00:00 UTC",
        "~ marks estimates: there were too many different entries to count them all.",
    ]
    assert piped.stdout.splitlines() == [
        "list\tcount\tshare\tkey\tdetail",
        "Names\t1500\t~75%\twww.test.",
        "Names\t20\t~1%\t\\x1b.test.",
        "Clients\t2000\t100%\t10.0.0.7\tpc.lan.",
        "Failing names\t9\t0%\tbad.test.\tREFUSED",
        "Zones\t2000\t100%\t(no zone)",
    ]
    shown = re.sub(r"\x1b\[[0-9;]*m|─", "", on_terminal("queries", "top"))
    assert shown.split() == piped.stdout.split()


def test_top_names_a_member_that_has_restarted(monkeypatch):
    members = (BOTH[0], replace(BOTH[1], since_s=90, is_partial=True))
    top = TopQueries(window="5m", exact_per_s=300, members=members)
    monkeypatch.setattr("aspen.client.calls.NodeCalls.queries_top", AsyncMock(return_value=top))
    _summary, warning = aspen("queries", "top").stderr.splitlines()
    assert "node 2 (ns2) started at 1970-01-01 00:01:30 UTC, so any earlier queries" in warning


@pytest.fixture
def eventful_watch(monkeypatch):
    """A member leaves and returns, and then the token is revoked."""
    attempts = []

    async def watch(_client, **filters):
        attempts.append(filters)
        if len(attempts) > 1:
            raise ClientError(403, "no_right", "the token is revoked")
        yield QueryEvent(
            max_per_s=100, members=BOTH, queries=(replace(QUERY, client_name="pc.lan."), FORWARDED)
        )
        yield QueryEvent(max_per_s=100, members=ONE)
        yield QueryEvent(max_per_s=100, members=ONE, skipped=1_200, is_estimate=True)
        yield QueryEvent(max_per_s=100, members=BOTH)
        raise ClientUnavailable(0, "unreachable", "the connection broke")

    monkeypatch.setattr("aspen.client.node.NodeClient.queries_watch", watch)
    set_limit(monkeypatch, "HTTP_STREAM_RETRY_MS", 0)


@pytest.mark.usefixtures("eventful_watch")
def test_watch_says_what_was_answered_and_what_it_missed(capsys):
    assert on_terminal("queries", "watch", code=Exit.FAILED).splitlines() == [
        "00:00:01  10.0.0.7 (pc.lan)  www.example.com. A",
        "          -> A 10.0.0.5  (example.com..internal, node 2, udp)",
        r"00:00:01  10.0.0.7  \x1b.lan. A -> NXDOMAIN  (forwarded, node 2, udp)",
    ]
    assert capsys.readouterr().err.splitlines()[:-1] == [
        "Watching 2 members, up to 100 queries a second per node. Times are UTC.",
        "aspen: warning: node 2 (ns2) is left out: it didn't answer",
        "aspen: warning: skipped ~1,200 more; narrow the filter to see every match",
        "aspen: node 2 (ns2) is included again",
        "aspen: warning: the watch was interrupted, and misses queries until it has reconnected",
        "aspen: the token is revoked",
    ]


@pytest.mark.usefixtures("eventful_watch")
def test_watch_prints_json_lines():
    output = aspen("queries", "watch", "--json", code=Exit.FAILED).stdout
    lines = [json.loads(line) for line in output.splitlines()]
    assert (
        " ".join(line["event"] for line in lines) == "members query query members skipped members interrupted"
    )
    assert lines[1]["answers"] == ["A 10.0.0.5"]
    assert lines[4] == {"event": "skipped", "count": 1_200, "is_estimate": True}
