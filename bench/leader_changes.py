"""Compares how many writes Aspen and etcd fail while their leaders change.

Both clusters have three members and their default timings. Three clients at each member write one key after
another, and never repeat a request. Only the requests to members that stay up are counted. A rolling restart
moves on as soon as the restarted member says that it is ready.

`longest_ms` is the longest wait for any response, including an error. It isn't the time until a new request
succeeds, which `bench.failover` measures.
"""

from __future__ import annotations

import argparse
import signal
import sys
import tempfile
from contextlib import closing
from http.client import HTTPException
from pathlib import Path

from bench import grpc, load, peers
from bench.nodes import http_request, running, wait_until
from tests.support.e2e.leader_changes import (
    EVENTS,
    AspenServers,
    Attempt,
    LeaderChanges,
    Servers,
    Write,
    succeeded,
)

CLIENTS_PER_MEMBER = 3
PAUSE_S = 0.001
"""A transfer takes only a few milliseconds. With a longer pause, it would often meet no request."""
VALUE = b"x" * 100


class EtcdServers:
    def __init__(self, cluster: peers.EtcdCluster) -> None:
        self._cluster = cluster
        self._members = cluster.members
        for member in self._members:
            self._wait_healthy(member)

    def _wait_healthy(self, member: peers.EtcdMember) -> None:
        def is_healthy() -> bool:
            try:
                return http_request(member.client_port, "GET", "/health").status == 200
            except OSError, HTTPException:
                return False

        wait_until(is_healthy, f"etcd's member {member.name} is healthy", 60.0)

    def put(self, member: int, number: int) -> None:
        grpc.put(self._members[member].client_port, b"%d" % number, VALUE)

    def leader(self) -> int:
        return self._members.index(peers.await_leader(self._members))

    def transfer(self, to: int) -> None:
        target_id = self._members[to].request("/v3/maintenance/status", {})["header"]["member_id"]
        request = grpc.message({1: int(target_id)})
        grpc.call(self._members[self.leader()].client_port, "Maintenance/MoveLeader", request)

    def stop(self, member: int) -> None:
        self._end(member, signal.SIGTERM)

    def kill(self, member: int) -> None:
        self._end(member, signal.SIGKILL)

    def _end(self, member: int, signal_number: int) -> None:
        process = self._cluster.processes[self._members[member].name]
        process.send_signal(signal_number)
        process.wait(60)

    def start(self, member: int) -> None:
        self._cluster.start(self._members[member])
        self._wait_healthy(self._members[member])


def measure(servers: Servers, put: Write, event: str) -> list[Attempt]:
    """Repeat one kind of event, and return the requests to surviving members."""
    changes = LeaderChanges(servers, seed=1)
    for _ in range(EVENTS[event]):
        # Each event has its own clients, so that none of them is still waiting because of the last one.
        with changes.writing(CLIENTS_PER_MEMBER * [put], PAUSE_S):
            getattr(changes, event)()
    return list(filter(changes.is_at_survivor, changes.attempts))


def figures(attempts: list[Attempt]) -> dict[str, float]:
    return {
        "failed": sum(bool(each.error) for each in attempts),
        "longest_ms": max(each.ended_s - each.began_s for each in attempts) * 1_000,
    }


def bench(folder: Path) -> None:
    with (
        running(folder / "aspen", 3, own_sessions=False) as cluster,
        closing(peers.EtcdCluster(folder, 3)) as etcd_cluster,
    ):
        etcd = EtcdServers(etcd_cluster)

        def put(member: int, number: int) -> None:
            succeeded(cluster.nodes[member].request("PUT", f"/v1/kv/{number}", VALUE))

        for event in EVENTS:
            ours = measure(AspenServers(cluster), put, event)
            theirs = measure(etcd, etcd.put, event)
            print(f"# {event}, {EVENTS[event]} times: {len(ours):,} writes to Aspen, {len(theirs):,} to etcd")
            for name, value in figures(ours).items():
                load.report(f"leader_{event}_{name}", value, figures(theirs)[name], "etcd")


def main() -> int:
    argparse.ArgumentParser(prog="python -m bench.leader_changes", description=__doc__).parse_args()
    if not peers.etcd_available():
        print("# leader_changes: needs etcd (Debian: apt-get install etcd-server)", file=sys.stderr)
        return 1
    with tempfile.TemporaryDirectory(prefix="aspen-bench-") as folder:
        bench(Path(folder))
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
