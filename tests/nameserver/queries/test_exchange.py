"""Watches across a network that repeats frames, with members that restart and readers that are slow."""

import asyncio
from contextlib import contextmanager
from functools import partial
from types import SimpleNamespace

import pytest

from aspen.base import limits
from aspen.nameserver.queries.cluster import QUERY_WATCH_UNREAD, ClusterWatch, gather_top
from aspen.nameserver.queries.core.statistics import Statistics
from aspen.nameserver.queries.core.summary import Batch, Entry, Reader, Selection, WatchFilter
from aspen.nameserver.queries.core.text import ClientPrefixes
from aspen.nameserver.queries.exchange import Absence, Exchange, OpenWatch, Responder, Summarize
from tests.support.real_node import set_limit
from tests.support.waiting import eventually

ADMIN = Reader("admin token", is_admin=True)
TOKENS = [Reader(f"token {name}", is_admin=False) for name in "abc"]


def batch(*times_ms, skipped=0):
    blank = dict.fromkeys(Entry.__struct_fields__, "")
    blank |= {"answers": (), "has_more_answers": False, "source": "none"}
    return Batch(tuple(Entry(**blank | {"time_ms": time_ms}) for time_ms in times_ms), skipped)


class Pair:
    """Node 1 watches node 2, whose recorder is this object. Every frame arrives twice."""

    is_enabled = True

    def __init__(self):
        self.batches = asyncio.Queue()
        self.open_watches = 0
        self.responder = Responder(self)
        self._receivers = {}
        self.exchanges = {
            1: Exchange(Responder(None), partial(self._connect, 1)),
            2: Exchange(self.responder, partial(self._connect, 2)),
        }
        self.exchanges[2].serve()
        self.reader = ClusterWatch(self.exchanges[1], lambda: {2: "ns2"}, WatchFilter(), Selection(), ADMIN)

    def _connect(self, node_id, receive):
        self._receivers[node_id] = receive
        return self._send

    def _send(self, node_id, frame):
        sender = 1 if node_id == 2 else 2
        for data in (frame, b"\xc1 malformed", frame):
            self._receivers[node_id](sender, data)
        return True

    @contextmanager
    def watch(self, _filter, _selection):
        self.open_watches += 1
        yield SimpleNamespace(next_batch=self.batches.get)
        self.open_watches -= 1

    async def deliver(self, *batches):
        for each in (*batches, Batch()):  # The last is fetched only when the others have arrived.
            self.batches.put_nowait(each)
        await eventually(self.batches.empty)


@pytest.fixture
async def pair(monkeypatch):
    for name in ("QUERY_POLL_PAUSE_MS", "QUERY_POLL_WAIT_MS", "QUERY_WATCH_RETRY_MS"):
        set_limit(monkeypatch, name, 5)
    pair = Pair()
    await pair.reader.start()
    yield pair
    await pair.reader.close()
    for exchange in pair.exchanges.values():
        await exchange.close()


async def test_repeated_frames_neither_lose_nor_repeat_queries(pair):
    await pair.deliver(batch(1), batch(2), batch(3))
    assert [query.time_ms for query in (await pair.reader.next_event()).queries] == [1, 2, 3]


async def test_slow_reader_is_told_what_it_has_missed(pair):
    await pair.deliver(batch(*range(QUERY_WATCH_UNREAD - 1)), batch(1, 2, 3, skipped=5))
    event = await pair.reader.next_event()
    assert (len(event.queries), event.skipped) == (QUERY_WATCH_UNREAD, 7)


async def test_gap_is_reported_even_if_the_member_is_already_back(pair):
    pair.responder.close()
    await eventually(lambda: pair.open_watches)
    await pair.deliver(batch(1))
    assert [(await pair.reader.next_event()).members[0].state for _ in range(2)] == ["unreachable", "ok"]


async def test_member_discards_a_watch_that_is_closed_or_abandoned(pair, monkeypatch):
    set_limit(monkeypatch, "QUERY_WATCH_EXPIRY_MS", 3_600_000)
    await pair.deliver(batch(1))
    await pair.reader.close()
    await eventually(lambda: not pair.open_watches)

    set_limit(monkeypatch, "QUERY_WATCH_EXPIRY_MS", 1)
    await pair.responder.answer(OpenWatch(7, WatchFilter(), Selection(), ADMIN))
    assert pair.open_watches == 1
    await eventually(lambda: not pair.open_watches)


async def test_loss_of_unknown_size_is_reported(pair):
    await pair.deliver(Batch(is_estimate=True))
    assert (await pair.reader.next_event()).is_estimate


async def test_member_shares_its_watches_among_the_readers_of_all_nodes():
    responder = Pair().responder
    opened = dict.fromkeys([*TOKENS, ADMIN], 0)
    for watch_id, reader in enumerate(reader for reader in opened for _ in range(limits.QUERY_WATCHES)):
        answer = await responder.answer(OpenWatch(watch_id, WatchFilter(), Selection(), reader))
        opened[reader] += answer == Batch()
    responder.close()
    assert list(opened.values()) == [6, 6, 0, 4]


async def test_summary_does_not_wait_for_the_backlog_of_another_reader():
    windows = []

    async def summary(window, _selection, _limit):
        windows.append(window)
        await asyncio.sleep(0)

    responder = Responder(SimpleNamespace(is_enabled=True, summary=summary))
    questions = [*[Summarize("24h", Selection(), TOKENS[0])] * 16, Summarize("5m", Selection(), ADMIN)]
    answers = await asyncio.gather(*map(responder.answer, questions))
    assert windows == ["24h", "5m", *["24h"] * 5]
    assert answers[6] == Absence("refused", "token a already has 6 requests for statistics in progress")


@pytest.mark.parametrize(
    ("starts_s", "expected"),
    [
        pytest.param((0, 700), [(600, False), (700, True)], id="restarted"),
        pytest.param((0, 500), [(600, False), (600, False)], id="restarted before the window"),
        pytest.param((700, 705), [(700, False), (705, False)], id="together"),
        pytest.param((598, 603), [(600, False), (603, False)], id="together as the window began"),
    ],
)
async def test_each_member_says_since_when_it_has_counted(starts_s, expected):
    async def ask(node_id, question, _kind):
        statistics = Statistics(ClientPrefixes(), starts_s[node_id - 1])
        *_, summary = statistics.summarize(question.window, question.selection, 10, now_s=900)
        return summary

    top = await gather_top(SimpleNamespace(ask=ask), {1: "", 2: ""}, Summarize("5m", Selection(), ADMIN), 10)
    assert [(member.since_s, member.is_partial) for member in top.members] == expected
