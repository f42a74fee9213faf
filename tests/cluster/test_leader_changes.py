"""A client of a surviving node notices a change of leader only as a delay, whatever it writes."""

import asyncio
import random
import re
from collections import Counter

import dns.query
import dns.rcode
import dns.update
import pytest

from aspen.base.limits import RAFT_PROPOSE_MS
from aspen.client import Client
from tests.support.e2e.clients import Published, sign
from tests.support.e2e.cluster import Cluster, running
from tests.support.e2e.kv_history import END, KvHistoryRecorder, check_kv_history, collect_changes
from tests.support.e2e.leader_changes import (
    EVENTS,
    AspenServers,
    Attempt,
    Failed,
    LeaderChanges,
    others,
    succeeded,
)
from tests.support.raft_timings import QUICK_ELECTIONS
from tests.support.tiers import seeded

pytestmark = [pytest.mark.slow, pytest.mark.nightly]

ZONE_FILE = b"$TTL 300\n@ SOA ns1 hostmaster 1 7200 900 1209600 300\n@ NS ns1\nns1 A 192.0.2.1\n"
PLAIN_ZONE = "plain.test"
SIGNED_ZONES = ["one.test", "two.test", "three.test"]
"""One for each member, because edits of a signed zone through different nodes compete for its serial."""
TTL_MS = 3_600_000
PATIENCE_S = 30


class Writes:
    """Every kind of write except those of keys, which `KvHistoryRecorder` sends."""

    def __init__(self, cluster: Cluster) -> None:
        self._nodes = cluster.nodes
        self.packets: dict[int, Published] = {}
        for zone in (PLAIN_ZONE, *SIGNED_ZONES):
            self.send(0, "POST", f"/v1/zones/{zone}/import", ZONE_FILE)
        for zone in SIGNED_ZONES:
            self._nodes[0].cli_json("zone", "secure", zone)
        self.send(0, "PATCH", f"/v1/zones/{PLAIN_ZONE}", {"settings": {"update_acl": ["127.0.0.1/32"]}})
        self._lease = self.grant(0, 0).json["lease"]
        self.all = [
            self.packet,
            self.traced_packet,
            self.record,
            self.signed_record,
            self.update,
            self.grant,
            self.renewal,
        ]

    def send(self, member, method, path, body=None, headers=None):
        return succeeded(self._nodes[member].request(method, path, body, headers, PATIENCE_S))

    def packet(self, member, number):
        packet = self.packets[number] = sign(f"number={number}")
        self.send(member, "PUT", packet.path, packet.payload)

    def traced_packet(self, member, number):
        """A PUT with a request ID and a condition has a log entry of its own."""
        packet = self.packets[number] = sign(f"number={number}")
        self.send(member, "PUT", packet.path, packet.payload, {"X-Request-Id": "test", "If-None-Match": "*"})

    def record(self, member, number, zone=PLAIN_ZONE):
        change = {"op": "set", "name": f"host{number}", "type": "A", "data": ["192.0.2.7"]}
        self.send(member, "POST", f"/v1/zones/{zone}/records", {"changes": [change]})

    def signed_record(self, member, number):
        self.record(member, number, SIGNED_ZONES[member])

    def update(self, member, number):
        node = self._nodes[member]
        update = dns.update.UpdateMessage(PLAIN_ZONE)
        update.absent(f"host{number}")
        update.add(f"host{number}", 300, "A", "192.0.2.7")
        response = dns.query.tcp(update, node.host, PATIENCE_S, node.dns_port)
        if response.rcode() != dns.rcode.NOERROR:
            raise Failed(response.to_text())

    def grant(self, member, number):
        return self.send(member, "POST", "/v1/leases", {"ttl_ms": TTL_MS + number})

    def renewal(self, member, _number):
        self.send(member, "POST", f"/v1/leases/{self._lease}", b"")
        self.send(member, "GET", f"/v1/leases/{self._lease}")


def change_leaders(cluster: Cluster, writes: Writes, changes: LeaderChanges, seed: int) -> int:
    """Run all events in a random order, and finally remove the leader. Return a remaining member."""
    events = list(Counter(EVENTS).elements())
    random.Random(seed).shuffle(events)
    with changes.writing(writes.all, pause_s=0.1):
        for event in events:
            getattr(changes, event)()
        leader = cluster.leader()
        changes.retire(removed := cluster.nodes.index(leader))
        remaining = others(removed)
        cluster.nodes[remaining[0]].cli_json("cluster", "remove", str(leader.node_id), "--yes")
        changes.wait_for_writes(*remaining)
    return remaining[0]


async def all_leases(address: str) -> list:
    leases = []
    async with Client([address]) as client:
        while page := (await client.leases(after=leases[-1].lease if leases else 0)).leases:
            leases += page
    return leases


def key_attempts(history: KvHistoryRecorder) -> list[Attempt]:
    """Leave out the reads that only a leader serves."""
    return [
        Attempt(each.kind, each.node, 0, each.called, each.ended, "" if each.outcome == "ok" else repr(each))
        for each in history.told
        if each.kind != "leader"
    ]


def is_outlasted(failure: Attempt, writes: list[Attempt]) -> bool:
    """Return True if a request used up its time limit while no member could complete a write.

    The first and the last quarter don't count: the old leader may still work, or the new one just begin to.
    """
    limit_s = RAFT_PROPOSE_MS / 1_000
    since_s = failure.ended_s - 0.75 * limit_s
    until_s = failure.ended_s - 0.25 * limit_s
    had_leader = any(not each.error and since_s < each.began_s < each.ended_s < until_s for each in writes)
    return failure.ended_s - failure.began_s >= limit_s and not had_leader


@pytest.mark.timeout(900)
async def test_no_request_fails_at_a_surviving_node(tmp_path):
    seed = seeded(7)
    with running(tmp_path, 3, workers=0, settings=QUICK_ELECTIONS) as cluster:
        writes = Writes(cluster)
        changes = LeaderChanges(AspenServers(cluster), seed)
        addresses = [node.addr for node in cluster]
        history = KvHistoryRecorder(addresses, seed, pause_s=0.02, timeout_ms=PATIENCE_S * 1_000)
        done = asyncio.Event()
        async with Client(addresses) as client, asyncio.TaskGroup() as tasks:
            first = (await client.kv_scan(count_only=True, limit=None)).revision
            watch = tasks.create_task(collect_changes(client, first + 1))
            key_clients = [tasks.create_task(history.client(number, done)) for number in range(6)]
            remaining = await asyncio.to_thread(change_leaders, cluster, writes, changes, seed)
            done.set()
            await asyncio.wait(key_clients)
            await client.kv_put(END, END)

        attempts = list(filter(changes.is_at_survivor, changes.attempts + key_attempts(history)))
        failures = [each for each in attempts if each.error]
        print(f"{len(failures)} of {len(attempts)} failed:", Counter(each.kind for each in attempts))
        assert [each for each in failures if not is_outlasted(each, changes.attempts)] == []
        assert any("writes_proposed_again" in node.log() for node in cluster)
        assert check_kv_history(history.told, watch.result(), first) == []

        def acknowledged(*kinds: str) -> set[int]:
            return {each.number for each in changes.attempts if each.kind in kinds and not each.error}

        zones = (PLAIN_ZONE, *SIGNED_ZONES)
        exports = b"".join(writes.send(remaining, "GET", f"/v1/zones/{zone}/export").body for zone in zones)
        hosts = set(map(int, re.findall(rb"^host(\d+)", exports, re.MULTILINE)))
        assert hosts >= acknowledged("record", "signed_record", "update")
        node = cluster.nodes[remaining]
        assert all(node.stored(writes.packets[number]) for number in acknowledged("packet", "traced_packet"))
        # A grant that is applied twice makes two leases with the same TTL.
        granted = Counter(lease.ttl_ms - TTL_MS for lease in await all_leases(node.addr))
        assert granted.keys() >= acknowledged("grant")
        assert set(granted.values()) == {1}
