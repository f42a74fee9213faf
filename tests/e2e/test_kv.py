"""The key-value store on real nodes that are killed and stopped: histories, watches, leases, keys in DNS."""

import asyncio
import itertools
import os
import time
from contextlib import aclosing

import dns.rcode
import pytest

from aspen.client import Change, Changes, Client, Counter, Session
from aspen.errors import ClientError, ClientOutcomeUnknown
from tests.support.e2e.clients import texts
from tests.support.e2e.cluster import Cluster, NodeProcess, running
from tests.support.e2e.kv_history import PRESENT, HistoryOfKeys, Told, judge
from tests.support.e2e.processes import wait_until

pytestmark = pytest.mark.long

SECONDS = float(os.environ.get("ASPEN_TEST_KV_SECONDS", "5"))
END = b"the end"


@pytest.fixture
async def client(cluster):
    """It asks the leader first."""
    addrs = [node.addr for node in (cluster.leader(), *cluster.followers())]
    async with Client(addrs, timeout_ms=30_000) as client:
        yield client


def harm(cluster: Cluster, history: HistoryOfKeys) -> None:
    """Kill and stop whichever node leads, once for every five of `SECONDS`, while the history grows."""

    def let_it_grow() -> None:
        begun = len(history.told)
        wait_until(lambda: sum(one.outcome == "ok" for one in history.told[begun:]) > 100, "they go on", 60)

    def wait_for_another(victim: NodeProcess) -> None:
        others = [node for node in cluster if node is not victim]
        wait_until(lambda: any(node.says("leader_id") == node.node_id for node in others), "one leads", 60)

    for _ in range(max(1, round(SECONDS / 5))):
        let_it_grow()
        (victim := cluster.leader()).kill()
        wait_for_another(victim)
        cluster.restore()
        let_it_grow()
        with (victim := cluster.leader()).paused():
            wait_for_another(victim)
    let_it_grow()


async def watched(client: Client, start: int) -> list[Changes]:
    """Every batch of changes up to that of `END`."""
    found = []
    async with aclosing(client.kv_watch(start=start)) as watch:
        while not found or found[-1].changes[0].key != END:
            if (told := await anext(watch)).changes:
                found.append(told)
    return found


async def test_all_are_told_one_history_and_all_who_watch_see_each_write_once_and_in_order(cluster, client):
    history, until = HistoryOfKeys([node.addr for node in cluster], seed=7), asyncio.Event()
    first, numbers = (await client.kv_scan(count_only=True, limit=None)).revision, itertools.count()

    async def write_once() -> None:
        while not until.is_set():
            number = next(numbers)
            await client.kv_put(b"w/%d" % (number % 100), b"w%d" % number, once=f"w{number}")

    async with asyncio.timeout(SECONDS + 120), asyncio.TaskGroup() as group:
        watchers = [group.create_task(watched(client, first + 1)) for _ in range(3)]
        clients = [group.create_task(history.client(number, until)) for number in range(5)]
        clients += [group.create_task(write_once()) for _ in range(32)]
        await asyncio.to_thread(harm, cluster, history)
        until.set()
        await asyncio.wait(clients)
        await client.kv_put(END, END, once="end")
    seen, *others = (watcher.result() for watcher in watchers)
    assert others == [seen, seen]
    assert judge(history.told, seen, first) == []
    once = [int(told.changes[0].value[1:]) for told in seen if told.changes[0].key.startswith(b"w/")]
    assert sorted(once) == list(range(next(numbers)))


def test_a_history_that_is_none_is_found_out():
    def told(kind: str, called: int, revision: int, outcome: str = "ok", **more) -> Told:
        return Told(1, 1, kind, b"k", called, called + 1, outcome, revision, **more)

    changes = [Changes(n, (Change("put", b"k", b"%d" % n),)) for n in (1, 2)]
    put, swap = told("put", 0, 1, wrote=b"1"), told("cas", 4, 2, wrote=b"2", before=b"1")
    assert judge([put, told("read", 2, 1, found=b"1"), swap], changes, 0) == []
    assert judge([put], [*changes, changes[-1]], 0), "told twice"
    for wrong, *history in (
        ("a lost write", put, told("read", 2, 1, found=b"")),
        ("a read of the past", swap, told("read", 6, 1, found=b"1")),
        ("acknowledged, and not there", told("put", 0, 3, wrote=b"3")),
        ("refused, and written", told("put", 0, 0, "refused", wrote=b"2")),
        ("stale reads go back", told("stale", 0, 2, stale=True), told("stale", 2, 1, stale=True)),
        ("less than its client had seen", told("monotonic", 0, 1, stale=True, floor=2)),
        ("swapped for another value", told("cas", 0, 2, wrote=b"2", before=b"0")),
        ("of a key that was absent", told("txn", 0, 1, wrote=b"1", before=PRESENT)),
    ):
        assert judge(history, changes, 0), wrong


async def test_counters_count_once_and_sessions_live_on_when_the_leader_dies(cluster, client):
    counter, leader = Counter(client, b"n"), cluster.leader()
    async with Session(client, 4_000) as session:
        await client.kv_put(b"lease/kept", b"", lease=session.lease)
        begun = time.monotonic()
        await client.kv_put(b"lease/ttl", b"", ttl_ms=4_500)
        adding = asyncio.gather(*(counter.add(once=f"count-{n}") for n in range(40)))
        await asyncio.to_thread(leader.kill)
        assert (sorted(await adding), await counter.value()) == (list(range(1, 41)), 40)
        async with asyncio.timeout(30):
            while len((await client.kv_scan(b"lease/")).entries) == 2:  # noqa: ASYNC110  in other processes
                await asyncio.sleep(0.1)
        assert time.monotonic() - begun >= 4.5
        assert ((await client.kv_get(b"lease/kept")).lease, session.lost.is_set()) == (session.lease, False)
    assert (await client.kv_scan(b"lease/")).entries == ()


async def test_a_write_of_unknown_outcome_is_sent_again_only_under_a_key(cluster, client):
    """Two of three nodes stop, so nothing commits; then they go on."""
    one, other = cluster.followers()
    with one.paused(), other.paused():
        keyed = asyncio.create_task(client.kv_increment(b"once/keyed", once="keyed-1"))
        with pytest.raises(ClientOutcomeUnknown):
            await client.kv_increment(b"once/plain")
    assert ((await keyed).value, (await client.kv_get(b"once/keyed")).value) == (1, b"1")
    with pytest.raises(ClientError) as reused:
        await client.kv_put(b"once/keyed", b"x", once="keyed-1")
    assert reused.value.code == "request_reused"


def test_a_key_is_a_txt_record(tmp_path):
    """Workers keep replies for five seconds."""
    with running(tmp_path, 1, workers=1, settings={"ASPEN_DNS_SERVER_KV_PREFIX": "dns/"}) as (node,):
        name = "port.web.kv.aspen.local"
        assert node.dig(name).rcode() == dns.rcode.NXDOMAIN
        assert node.request("PUT", "/v1/kv/dns/web/port", b"8080").status == 200
        wait_until(lambda: texts(node.dig(name)) == ['"8080"'], "it shows")
        assert node.dig("web.kv.aspen.local").rcode() == dns.rcode.NOERROR
        assert node.request("PUT", "/v1/kv/dns/web/port", b"9090").status == 200
        wait_until(lambda: b"9090" in node.dig(name, tcp=True).to_wire(), "the new one, over TCP")
        wait_until(lambda: b"9090" in node.dig(name).to_wire(), "the new one, over UDP")
        assert node.request("DELETE", "/v1/kv/dns/web/port").status == 200
        wait_until(lambda: node.dig(name).rcode() == dns.rcode.NXDOMAIN, "it is gone")
