"""Fault injection for the soak test: node restarts, leadership transfers and membership changes.

Node 1 is never stopped, so that its processes run throughout and reveal any leaks. The other nodes are killed
(-9) or shut down in turn, and sometimes only their UDP worker is. Some stay down long enough to need a
snapshot. A fourth node, wiped each time, joins as a learner, becomes a voter, and is removed.
"""

import itertools
import json
import os
import random
import shutil
import signal
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from http.client import HTTPException
from typing import Any

from aspen.raft.shell.log_files import RAFT_COMPACT_ENTRIES
from tests.support.e2e.cluster import Cluster, NodeProcess, https_settings
from tests.support.soak.shared import Shared
from tests.support.waiting import wait_until

CATCH_UP_S = 300.0
"""The timeout for nodes to catch up. It is generous because the machine may be busy."""
CONTROL_MS = 60_000
CONTROL_TRIES = 6
FOURTH = 4
ACTS = ("kill", "membership", "end", "kill_leader", "kill_worker", "long_absence", "lead", "cut_log")


class FaultInjector:
    """Injects the faults. It blocks on processes, so run it in a separate thread from the clients."""

    def __init__(self, cluster: Cluster, shared: Shared, gap_s: float) -> None:
        self._cluster = cluster
        self._first = cluster.nodes[0]
        self._shared = shared
        self._gap_s = gap_s
        self._rng = random.Random(shared.rng.random())
        self.log: list[dict[str, Any]] = []
        """When each act began, how long it took until all were level again, and what it was."""
        self.failures: list[str] = []
        """Acts that the cluster did not get over."""

    def run(self, seconds: float) -> None:
        """Inject faults one after another, with pauses, until time is up and each has run at least once."""
        start = time.monotonic()
        for number, act in enumerate(itertools.cycle(ACTS)):
            self._pause(self._gap_s)
            began_s = time.monotonic() - start
            name = act.replace("_", " ")
            if self._shared.ending or (number >= len(ACTS) and began_s >= seconds):
                return
            try:
                what = getattr(self, act)()
                self._cluster.wait_ready(CATCH_UP_S)
            except (AssertionError, OSError, HTTPException) as error:
                self.failures.append(f"after {began_s:.0f} s, {name}: {str(error).partition(chr(10))[0]}")
                what = "failed"
            took_s = time.monotonic() - start - began_s
            times = {"at_s": round(began_s, 1), "took_s": round(took_s, 1)}
            self.log.append(times | {"what": f"{name}: {what}"})

    def _pause(self, seconds: float) -> None:
        end = time.monotonic() + seconds
        wait_until(lambda: self._shared.ending or time.monotonic() >= end, "a pause", seconds + CATCH_UP_S)

    def _hold(self, shortest_s: float, longest_s: float) -> None:
        """Keep a fault active for a while. Short runs use shorter times."""
        self._pause(min(self._rng.uniform(shortest_s, longest_s), max(0.5, self._gap_s)))

    def _mortal(self) -> NodeProcess:
        return self._rng.choice(self._cluster.nodes[1:3])

    @contextmanager
    def _down(self, node: NodeProcess) -> Iterator[NodeProcess]:
        """Keep a node down during the block. It is always restarted, so that the run can continue."""
        try:
            yield node
            self._hold(0.5, 3.0)
        finally:
            if not node.alive:
                node.start()

    def _control(self, node: NodeProcess, action: str, **request: Any) -> dict[str, Any]:
        """Send an idempotent control request, retrying on the same node while there is no leader."""
        body = json.dumps({**request, "timeout_ms": CONTROL_MS} if request else {}).encode()
        for _ in range(CONTROL_TRIES):
            answer = node.request("POST", f"/v1/cluster/{action}", body, timeout_s=CATCH_UP_S)
            if answer.status == 200 or answer.json["error"] not in (
                "no_leader",
                "not_leader",
                "outcome_unknown",
            ):
                break
            self._shared.failed("membership", answer.json["error"])
            time.sleep(0.5)
        assert answer.status == 200, f"{action} at {node}: {answer.body!r}"
        return answer.json

    def kill(self, node: NodeProcess | None = None) -> str:
        with self._down(node or self._mortal()) as node:
            node.kill()
        return f"-9, {node}"

    def kill_leader(self) -> str:
        """Kill the leader, after making sure that it isn't node 1."""
        self._control(self._first, "transfer-leader", node_id=self._mortal().node_id)
        leader = self._cluster.leader(CATCH_UP_S)
        return "node 1 leads again: left alone" if leader is self._first else self.kill(leader)

    def end(self) -> str:
        with self._down(self._mortal()) as node:
            code = node.stop(CATCH_UP_S)
            assert code == 0, f"{node} ended with {code} when it was asked to end"
        return f"SIGTERM, {node}"

    def long_absence(self) -> str:
        """Keep a node down until the others have compacted the entries that it needs."""
        wanted = int(self._first.settings["ASPEN_LOG_KEEP_ENTRIES"]) + 2 * RAFT_COMPACT_ENTRIES
        with self._down(self._mortal()) as node:
            node.kill()
            goal = wait_until(self._first.status, "node 1 answers", CATCH_UP_S)["applied_index"] + wanted
            wait_until(
                lambda: self._first.status_field("applied_index", 0) > goal,
                f"{wanted} more entries",
                CATCH_UP_S,
            )
            for other in self._cluster.running_nodes:
                self._control(other, "snapshot")
        return f"-9, {node} for {wanted} entries"

    def kill_worker(self) -> str:
        node = self._mortal()
        workers = node.workers_alive()
        for pid in workers:
            os.kill(pid, signal.SIGKILL)
        wait_until(lambda: node.workers_alive() - workers, f"{node} has another UDP worker", CATCH_UP_S)
        return f"{node}'s"

    def lead(self) -> str:
        leader = self._cluster.leader(CATCH_UP_S)
        wanted = self._mortal() if leader is self._first else self._first
        self._control(leader, "transfer-leader", node_id=wanted.node_id)
        return f"{leader} hands over to {wanted}"

    def cut_log(self) -> str:
        node = self._rng.choice(self._cluster.nodes)
        return f"{node} to {self._control(node, 'snapshot')['first_index']}"

    def membership(self) -> str:
        """Add a node as a learner, promote it, let it serve, and remove it."""
        node = NodeProcess(FOURTH, self._first.data_dir.with_name(f"node-{FOURTH}"))
        node.settings = dict(self._first.settings)
        https_settings(node, host=node.host)
        node.start()
        with ExitStack() as at_last:
            at_last.callback(shutil.rmtree, node.data_dir)
            at_last.callback(node.kill_all_processes)
            at_last.callback(self._remove, node)
            wait_until(node.status, f"{node} runs", CATCH_UP_S)
            key = node.identity.endpoint_id.hex()
            address = f"{node.host}:{node.quic_port}"
            self._control(self._first, "add-learner", node_id=FOURTH, endpoint_id=key, addresses=[address])
            self._control(self._first, "promote", node_id=FOURTH)
            node.wait_ready(CATCH_UP_S)
            self._shared.nodes = [*self._cluster, node]
            self._hold(2.0, 5.0)
        return "node 4 came, voted, served and went"

    def _remove(self, node: NodeProcess) -> None:
        """Remove the node even after an error, since a dead voter would count towards every quorum."""
        self._shared.nodes = list(self._cluster)
        if FOURTH in self._first.roles():
            self._control(self._first, "remove", node_id=FOURTH)
            node.wait_removed(CATCH_UP_S)
