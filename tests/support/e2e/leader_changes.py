"""Changes the leader of a three-member cluster while clients write, and records what they notice.

The test of leader changes and the benchmark against etcd share this. Members are numbered from 0.
"""

import itertools
import math
import random
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from http.client import HTTPException
from typing import NamedTuple, Protocol

import dns.exception

from tests.support.e2e.clients import Answer
from tests.support.e2e.cluster import Cluster
from tests.support.waiting import wait_until

MEMBERS = range(3)
EVENTS = {"transfer": 20, "rolling_restart": 5, "kill": 10}
"""The methods of `LeaderChanges` that change the leader, and how often a run calls each."""

Write = Callable[[int, int], object]
"""Sends a write to a member, given that member and a unique number. Raises an exception if it fails."""


class Failed(Exception):
    """A server has responded with an error."""


def succeeded(answer: Answer) -> Answer:
    if answer.status >= 300:
        raise Failed(answer.status, answer.body)
    return answer


class Attempt(NamedTuple):
    kind: str
    member: int
    number: int
    began_s: float
    ended_s: float
    error: str
    """Empty if the request succeeded."""


class Servers(Protocol):
    def leader(self) -> int:
        """Wait until a running member leads, and return it."""

    def transfer(self, to: int) -> None: ...

    def stop(self, member: int) -> None: ...

    def kill(self, member: int) -> None: ...

    def start(self, member: int) -> None:
        """Start a member, and wait until it says that it is ready."""


class AspenServers:
    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._nodes = cluster.nodes

    def leader(self) -> int:
        return self._nodes.index(self._cluster.leader())

    def transfer(self, to: int) -> None:
        node = self._nodes[to]
        succeeded(
            node.request("POST", "/v1/cluster/transfer-leader", {"node_id": node.node_id}, timeout_s=60)
        )

    def stop(self, member: int) -> None:
        assert self._nodes[member].stop() == 0

    def kill(self, member: int) -> None:
        self._nodes[member].kill()

    def start(self, member: int) -> None:
        self._nodes[member].start()
        self._nodes[member].wait_ready()


class LeaderChanges:
    def __init__(self, servers: Servers, seed: int) -> None:
        self.attempts: list[Attempt] = []
        self._servers = servers
        self._random = random.Random(seed)
        self._numbers = itertools.count(1)
        self._downtimes: dict[tuple[int, float], float] = {}
        """When each downtime ended, by its member and its beginning."""

    @contextmanager
    def writing(self, writes: list[Write], pause_s: float) -> Iterator[None]:
        """Run a client for each write at each member. No client ever repeats a request."""
        done = threading.Event()

        def keep_writing(write: Write, member: int) -> None:
            while not done.wait(pause_s):
                self.attempts.append(self._attempt(write, member))

        with ThreadPoolExecutor(len(writes) * len(MEMBERS)) as threads:
            clients = [threads.submit(keep_writing, write, member) for write in writes for member in MEMBERS]
            try:
                self.wait_for_writes(*MEMBERS)
                yield
            finally:
                done.set()
        for client in clients:
            client.result()

    def _attempt(self, write: Write, member: int) -> Attempt:
        number = next(self._numbers)
        began_s = time.monotonic()
        error = ""
        try:
            write(member, number)
        except (Failed, OSError, EOFError, HTTPException, dns.exception.Timeout) as failure:
            error = repr(failure)
        return Attempt(write.__name__, member, number, began_s, time.monotonic(), error)

    def wait_for_writes(self, *members: int) -> None:
        """Wait until each of these members has acknowledged a write that began after this call."""
        first = len(self.attempts)
        since_s = time.monotonic()

        def have_written() -> bool:
            recent = [each for each in self.attempts[first:] if each.began_s > since_s and not each.error]
            return {each.member for each in recent}.issuperset(members)

        wait_until(have_written, f"the members {members} accept writes", 60.0)

    def is_at_survivor(self, attempt: Attempt) -> bool:
        """Return True if the request's member was in service from its beginning to its end."""
        return not any(
            member == attempt.member and began_s <= attempt.ended_s and attempt.began_s <= ended_s
            for (member, began_s), ended_s in self._downtimes.items()
        )

    def retire(self, member: int) -> None:
        """Take a member out of service for good."""
        self._downtimes[member, time.monotonic()] = math.inf

    def transfer(self) -> None:
        self._servers.transfer(self._random.choice(others(self._servers.leader())))
        self.wait_for_writes(*MEMBERS)

    def rolling_restart(self) -> None:
        for member in self._random.sample(MEMBERS, len(MEMBERS)):
            self._restart(member, self._servers.stop)

    def kill(self) -> None:
        self._restart(self._servers.leader(), self._servers.kill)

    def _restart(self, member: int, end: Callable[[int], None]) -> None:
        began_s = time.monotonic()
        end(member)
        self.wait_for_writes(*others(member))
        self._servers.start(member)
        self._downtimes[member, began_s] = time.monotonic()


def others(member: int) -> list[int]:
    return [each for each in MEMBERS if each != member]
