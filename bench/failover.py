"""Compares Aspen's failover time with etcd's, from killing the leader to the next acknowledged PUT.

Both clusters have three members and a heartbeat interval of 50 ms. Aspen uses the `lan` profile, with
election timeouts of 150 to 300 ms. etcd uses the closest values that it allows, 300 to 600 ms. The client
retries at each survivor until one of them acknowledges a write. The killed member is then restarted.

`--loaded` checks the opposite risk of short timeouts: a fully loaded cluster must not hold an election.
"""

from __future__ import annotations

import argparse
import math
import random
import tempfile
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from http.client import HTTPException
from pathlib import Path
from statistics import median
from typing import Protocol

from bench import grpc, load, peers
from bench.nodes import Cluster, NodeProcess, running

ATTEMPT_TIMEOUT_S = (
    0.15  # The timeout of one attempt. A survivor would wait longer than this for the dead leader.
)
RETRY_DELAY_S = 0.002  # The delay before retrying a failed attempt.
GIVE_UP_S = 10
SETTLE_S = 0.3  # The time for all members to reconnect before the next round.
LAN_PROFILE = {"ASPEN_PROFILE": "lan"}
ETCD_FLAGS = ("--heartbeat-interval=50", "--election-timeout=300")
VALUE = b"x" * 100

Request = Callable[[], object]
"""Attempts a write that is safe to retry, and raises an exception if it fails."""


class Side(Protocol):
    """A three-member cluster whose leader can be killed."""

    name: str

    def kill_leader(self) -> tuple[object, list[Request]]:
        """Kill the leader. Return it, along with a write request for each survivor."""
        ...

    def revive(self, victim: object) -> None: ...


class Aspen:
    name = "aspen"

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster

    def prepare(self) -> tuple[NodeProcess, list[Request]]:
        leader = self._cluster.leader()
        survivors = [node for node in self._cluster if node is not leader]
        return leader, [partial(self._put, node) for node in survivors]

    def _put(self, node: NodeProcess) -> None:
        answer = node.request("PUT", "/v1/kv/failover", VALUE, timeout_s=ATTEMPT_TIMEOUT_S)
        if answer.status != 200:
            raise HTTPException(answer.status)

    def kill_leader(self) -> tuple[NodeProcess, list[Request]]:
        leader, requests = self.prepare()
        assert leader.process is not None
        leader.process.kill()
        return leader, requests

    def revive(self, victim: object) -> None:
        assert isinstance(victim, NodeProcess)
        victim.kill()  # reap it
        victim.start()
        self._cluster.wait_ready()
        self._cluster.wait_caught_up()


class Etcd:
    name = "etcd"

    def __init__(self, cluster: peers.EtcdCluster) -> None:
        self._cluster = cluster
        self._members = cluster.members
        peers.await_leader(self._members)

    def kill_leader(self) -> tuple[peers.EtcdMember, list[Request]]:
        leader = peers.await_leader(self._members)
        survivors = [member for member in self._members if member is not leader]
        self._cluster.processes[leader.name].kill()
        put = partial(grpc.put, key=b"failover", value=VALUE, timeout_s=ATTEMPT_TIMEOUT_S)
        return leader, [partial(put, member.client_port) for member in survivors]

    def revive(self, victim: object) -> None:
        assert isinstance(victim, peers.EtcdMember)
        self._cluster.processes[victim.name].wait()
        self._cluster.start(victim)
        deadline = time.monotonic() + GIVE_UP_S
        while not victim.has_leader():
            if time.monotonic() > deadline:
                raise RuntimeError("an etcd member did not rejoin the cluster")
            time.sleep(0.05)


# --- the client -------------------------------------------------------------------------------


def _acknowledged_at(request: Request) -> float:
    deadline = time.perf_counter() + GIVE_UP_S
    while time.perf_counter() < deadline:
        try:
            request()
        except OSError, HTTPException:
            time.sleep(RETRY_DELAY_S)
        else:
            return time.perf_counter()
    raise RuntimeError(f"no write succeeded for {GIVE_UP_S} s after the leader died")


def _one_round(side: Side) -> tuple[object, float]:
    """Kill the leader. Return it, along with the seconds until a survivor acknowledged a write."""
    victim, requests = side.kill_leader()
    killed = time.perf_counter()
    with ThreadPoolExecutor() as threads:
        return victim, min(threads.map(_acknowledged_at, requests)) - killed


def measure(sides: Sequence[Side], rounds: int, *, verbose: bool) -> dict[str, list[float]]:
    """Alternate between the clusters, and return the failover time of each round in milliseconds."""
    rng = random.Random(1)
    times_ms: dict[str, list[float]] = {side.name: [] for side in sides}
    for _ in range(rounds):
        for side in sides:
            # Add jitter, so that the kill can occur at any point between two heartbeats.
            time.sleep(SETTLE_S + rng.random() * 0.1)
            victim, seconds = _one_round(side)
            times_ms[side.name].append(seconds * 1_000)
            if verbose:
                print(f"# {side.name} {seconds * 1_000:.0f} ms", flush=True)
            side.revive(victim)
    return times_ms


def percentile(values: Sequence[float], share: float) -> float:
    """Return the smallest value that is greater than or equal to the fraction `share` of the values."""
    ordered = sorted(values)
    rank = math.ceil(int(share * 100) * len(ordered) / 100)
    return ordered[min(len(ordered), max(1, rank)) - 1]


def report(times_ms: dict[str, list[float]]) -> None:
    ours = times_ms["aspen"]
    theirs = times_ms.get("etcd")
    for label, figure in (("median", median), ("p99", lambda values: percentile(values, 0.99))):
        if theirs:
            load.report(f"failover_{label}_ms", figure(ours), figure(theirs), "etcd")
        else:
            print(f"bench: failover_{label}_ms aspen={figure(ours):.2f}", flush=True)


# --- under load -------------------------------------------------------------------------------


def loaded(seconds: int, folder: Path) -> bool:
    """Saturate all three nodes with writes, and return True if no election occurred."""
    replayer = load.Replayer(folder)
    with running(folder / "loaded", 3, settings=LAN_PROFILE) as cluster:
        before = [(node.status() or {}).get("term") for node in cluster]
        ends_at = time.monotonic() + seconds
        total = 0.0

        def saturate(node: NodeProcess) -> float:
            paths = [f"/v1/kv/load-{node.node_id}-{i}" for i in range(1_000)]
            script = load.Script([load.http_request("PUT", path, b"x" * 200) for path in paths])
            try:
                return replayer.run(load.Plan(node.http_port, script, clients=64), [], seconds=5)["rps"]
            except RuntimeError as error:  # Requests fail during an election.
                print(f"# {error}", flush=True)
                return 0.0

        rounds = 0
        while time.monotonic() < ends_at:
            with ThreadPoolExecutor() as threads:
                total += sum(threads.map(saturate, cluster))
            rounds += 1
        after = [(node.status() or {}).get("term") for node in cluster]
        same = len({*before, *after}) == 1
        print(
            f"# {seconds} s at {total / max(rounds, 1):.0f} PUT/s: term {before} before, {after} after: "
            f"{'no election' if same else 'AN ELECTION'}",
            flush=True,
        )
        return same


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.failover", description=__doc__)
    parser.add_argument("--rounds", type=int, default=20)
    parser.add_argument("--no-etcd", action="store_true")
    parser.add_argument(
        "--loaded", type=int, default=0, metavar="SECONDS", help="only check for elections under load"
    )
    parser.add_argument("--verbose", action="store_true", help="print each round")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="aspen-bench-") as name:
        folder = Path(name)
        if options.loaded:
            return 0 if loaded(options.loaded, folder) else 1
        with running(folder / "aspen", 3, settings=LAN_PROFILE) as cluster:
            ours = Aspen(cluster)
            if options.no_etcd or not peers.etcd_available():
                report(measure([ours], options.rounds, verbose=options.verbose))
            else:
                with closing(peers.EtcdCluster(folder, 3, *ETCD_FLAGS)) as theirs:
                    report(measure([ours, Etcd(theirs)], options.rounds, verbose=options.verbose))
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
