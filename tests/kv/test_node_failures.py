"""Tests linearizability, watches, leases and DNS records of the key-value store under node failures."""

import asyncio
import itertools
import time

import dns.rcode
import pytest

from aspen.client import Change, Changes, Client, Counter, Session
from aspen.errors import ClientError, ClientOutcomeUnknown
from tests.support.e2e.clients import texts
from tests.support.e2e.cluster import Cluster, NodeProcess, running
from tests.support.e2e.kv_history import (
    END,
    PRESENT,
    KvHistoryRecorder,
    KvOperation,
    check_kv_history,
    collect_changes,
)
from tests.support.tiers import scaled, seeded
from tests.support.waiting import eventually, wait_until

pytestmark = pytest.mark.slow

SECONDS = scaled(5, large=20)


@pytest.fixture
async def client(cluster):
    """Yield a client that tries the leader first."""
    addrs = [node.addr for node in (cluster.leader(), *cluster.followers())]
    async with Client(addrs, timeout_ms=30_000) as client:
        yield client


def inject_faults(cluster: Cluster, history: KvHistoryRecorder) -> None:
    """Kill and then pause the leader while clients write, once for every five of `SECONDS`."""

    def wait_for_progress() -> None:
        start = len(history.told)
        wait_until(
            lambda: sum(one.outcome == "ok" for one in history.told[start:]) > 100,
            "the clients make progress",
            60,
        )

    def wait_for_another(victim: NodeProcess) -> None:
        others = [node for node in cluster if node is not victim]
        wait_until(
            lambda: any(node.status_field("leader_id") == node.node_id for node in others),
            "another node is the leader",
            60,
        )

    for _ in range(max(1, round(SECONDS / 5))):
        wait_for_progress()
        (victim := cluster.leader()).kill()
        wait_for_another(victim)
        cluster.restore()
        wait_for_progress()
        with (victim := cluster.leader()).paused():
            wait_for_another(victim)
    wait_for_progress()


async def test_history_is_linearizable_and_watches_are_exactly_once(cluster, client):
    history = KvHistoryRecorder([node.addr for node in cluster], seed=seeded(7))
    until = asyncio.Event()
    first = (await client.kv_scan(count_only=True, limit=None)).revision
    numbers = itertools.count()

    async def write_once() -> None:
        while not until.is_set():
            number = next(numbers)
            await client.kv_put(b"w/%d" % (number % 100), b"w%d" % number, idempotency_key=f"w{number}")

    async with asyncio.timeout(25 * SECONDS), asyncio.TaskGroup() as group:
        watchers = [group.create_task(collect_changes(client, first + 1)) for _ in range(3)]
        clients = [group.create_task(history.client(number, until)) for number in range(5)]
        clients += [group.create_task(write_once()) for _ in range(32)]
        await asyncio.to_thread(inject_faults, cluster, history)
        until.set()
        await asyncio.wait(clients)
        await client.kv_put(END, END, idempotency_key="end")
    seen, *others = (watcher.result() for watcher in watchers)
    assert others == [seen, seen]
    assert check_kv_history(history.told, seen, first) == []
    once = [int(entry.changes[0].value[1:]) for entry in seen if entry.changes[0].key.startswith(b"w/")]
    assert sorted(once) == list(range(next(numbers)))


def test_checker_detects_anomalies():
    def entry(kind: str, called: int, revision: int, outcome: str = "ok", **more) -> KvOperation:
        return KvOperation(1, 1, kind, b"k", called, called + 1, outcome, revision, **more)

    changes = [Changes(n, (Change("put", b"k", b"%d" % n),)) for n in (1, 2)]
    put = entry("put", 0, 1, wrote=b"1")
    swap = entry("cas", 4, 2, wrote=b"2", before=b"1")
    assert check_kv_history([put, entry("read", 2, 1, found=b"1"), swap], changes, 0) == []
    assert check_kv_history([put], [*changes, changes[-1]], 0), "a duplicate watch event is detected"
    for wrong, *history in (
        ("a lost write", put, entry("read", 2, 1, found=b"")),
        ("a stale read", swap, entry("read", 6, 1, found=b"1")),
        ("an acknowledged write is missing", entry("put", 0, 3, wrote=b"3")),
        ("a rejected write was applied", entry("put", 0, 0, "refused", wrote=b"2")),
        ("stale reads go back", entry("stale", 0, 2, stale=True), entry("stale", 2, 1, stale=True)),
        ("a read below the client's revision", entry("monotonic", 0, 1, stale=True, floor=2)),
        ("a swap with the wrong precondition", entry("cas", 0, 2, wrote=b"2", before=b"0")),
        ("a conditional write to an absent key", entry("txn", 0, 1, wrote=b"1", before=PRESENT)),
    ):
        assert check_kv_history(history, changes, 0), wrong


async def test_counters_and_sessions_survive_a_failover(cluster, client):
    counter = Counter(client, b"n")
    leader = cluster.leader()
    async with Session(client, 4_000) as session:
        await client.kv_put(b"lease/kept", b"", lease=session.lease)
        start = time.monotonic()
        await client.kv_put(b"lease/ttl", b"", ttl_ms=4_500)
        adding = asyncio.gather(*(counter.add(idempotency_key=f"count-{n}") for n in range(40)))
        await asyncio.to_thread(leader.kill)
        assert (sorted(await adding), await counter.value()) == (list(range(1, 41)), 40)

        async def has_expired() -> bool:
            return len((await client.kv_scan(b"lease/")).entries) < 2

        await eventually(has_expired, "one of the keys expires", 30)
        assert time.monotonic() - start >= 4.5
        assert ((await client.kv_get(b"lease/kept")).lease, session.lost.is_set()) == (session.lease, False)
    assert (await client.kv_scan(b"lease/")).entries == ()


async def test_unknown_outcome_is_retried_only_with_an_idempotency_key(cluster, client):
    """Nothing commits while two of the three nodes are paused."""
    one, other = cluster.followers()
    with one.paused(), other.paused():
        keyed = asyncio.create_task(client.kv_increment(b"once/keyed", idempotency_key="keyed-1"))
        with pytest.raises(ClientOutcomeUnknown):
            await client.kv_increment(b"once/plain")
    assert ((await keyed).value, (await client.kv_get(b"once/keyed")).value) == (1, b"1")
    with pytest.raises(ClientError) as reused:
        await client.kv_put(b"once/keyed", b"x", idempotency_key="keyed-1")
    assert reused.value.code == "request_reused"


def test_a_key_is_a_txt_record(tmp_path):
    """UDP workers cache responses for five seconds, so the test waits for each change."""
    with running(tmp_path, 1, workers=1, settings={"ASPEN_DNS_SERVER_KV_PREFIX": "dns/"}) as (node,):
        name = "port.web.kv.aspen.local"
        assert node.dig(name).rcode() == dns.rcode.NXDOMAIN
        assert node.request("PUT", "/v1/kv/dns/web/port", b"8080").status == 200
        wait_until(lambda: texts(node.dig(name)) == ['"8080"'], "the value is served")
        assert node.dig("web.kv.aspen.local").rcode() == dns.rcode.NOERROR
        assert node.request("PUT", "/v1/kv/dns/web/port", b"9090").status == 200
        wait_until(lambda: b"9090" in node.dig(name, tcp=True).to_wire(), "the new value is served over TCP")
        wait_until(lambda: b"9090" in node.dig(name).to_wire(), "the new value is served over UDP")
        assert node.request("DELETE", "/v1/kv/dns/web/port").status == 200
        wait_until(lambda: node.dig(name).rcode() == dns.rcode.NXDOMAIN, "the name is removed")
