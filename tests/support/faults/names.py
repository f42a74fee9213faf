"""Clients that keep adding names to DNS, as keys, packets and records of a signed zone, and look them up.

Nothing is ever deleted, and a run is much shorter than the retention of packets. So every acknowledged name
must exist at the end. Each node has its own writers, so that a sick node delays no writes through the others.

DNS answers may be stale, so a node may deny a name that it hasn't received yet. A denial is wrong if the name
was acknowledged before the faults began, before the node began to join, or before the node's current process
acknowledged a later write. SERVFAIL, REFUSED and silence are never wrong: resolvers try another server.
"""

import asyncio
import itertools
import random
import time
from bisect import bisect_left
from collections import Counter
from contextlib import closing
from typing import NamedTuple

import dns.asyncquery
import dns.exception
import dns.message
import dns.rcode

from tests.support.e2e.clients import sign
from tests.support.e2e.cluster import ORIGINS
from tests.support.faults.availability import Outages
from tests.support.faults.signed_zone import RECORDS_PATH, ZONE, change_adding
from tests.support.faults.testbed import FaultyNode, JoiningNode, Testbed
from tests.support.faults.workload import Connections, PublishedKey

KEYS, PACKETS, RECORDS = KINDS = ("keys", "packets", "records")
KV_PREFIX = "dns/"
WRITE_PAUSE_S = 0.5
LOOKUP_PAUSE_S = 0.1
JOINER_PAUSE_S = 0.01  # A joining node may lack its data for only a moment.
LOOKUP_S = 0.25
NEWEST = 10
"""Half of the lookups ask for one of this many newest names."""


class Name(NamedTuple):
    """A name whose write was acknowledged."""

    acknowledged_s: float
    kind: str
    domain: str
    path: str
    """Where it was written."""


class Names:
    """The clients and what they saw. Use on one event loop."""

    def __init__(self, bed: Testbed, outages: Outages, rng: random.Random) -> None:
        self._bed = bed
        self._outages = outages
        self._rng = rng
        self._numbers = itertools.count()
        self._current_as_of: dict[tuple[FaultyNode, int], float] = {}
        """For each start of a node, when its latest acknowledged write was sent."""
        self.all_current_as_of_s = 0.0
        """Every member has the names from before this time on its disk."""
        self.acknowledged: list[Name] = []
        self.packets: dict[str, PublishedKey] = {}
        self.wrong_denials: list[str] = []
        self.expired: list[str] = []
        self.outcomes: Counter[str] = Counter()

    def of_kind(self, kind: str) -> list[Name]:
        return [name for name in self.acknowledged if name.kind == kind]

    async def write(self, kind: str, node: FaultyNode, connections: Connections) -> str | None:
        """Add a name. Returns the error, unless the write is acknowledged."""
        label = f"name-{next(self._numbers)}"
        if kind == KEYS:
            domain = f"{label}.kv.{ORIGINS[0]}."
            method = "PUT"
            path = f"/v1/kv/{KV_PREFIX}{label}"
            body = label.encode()
        elif kind == PACKETS:
            packet = sign(label)
            domain = packet.name()
            method = "PUT"
            path = packet.path
            body = packet.payload
        else:
            domain = f"{label}.{ZONE}"
            method = "POST"
            path = RECORDS_PATH
            body = change_adding(label)
        process = (node, node.starts)
        sent_s = time.monotonic()
        answer = await connections.request(node, method, path, body)
        if answer.status not in (200, 204):
            self.outcomes[f"{kind} {answer.json['error']}"] += 1
            return answer.body.decode()
        self.outcomes[f"{kind} ok"] += 1
        self.acknowledged.append(Name(time.monotonic(), kind, domain, path))
        if kind == PACKETS:
            self.packets[packet.z32] = PublishedKey(packet)
        self._current_as_of[process] = sent_s
        self._outages.end(kind)
        return None

    async def keep_writing(self, kind: str, node: FaultyNode, stopping: asyncio.Event) -> None:
        with closing(Connections()) as connections:
            while not stopping.is_set():
                await asyncio.sleep(self._rng.uniform(0, 2 * WRITE_PAUSE_S))
                await self.write(kind, node, connections)

    async def keep_looking_up(self, node: FaultyNode, stopping: asyncio.Event) -> None:
        while not stopping.is_set():
            await self._look_up(node)
            await asyncio.sleep(LOOKUP_PAUSE_S)

    async def keep_asking_joiners(self, stopping: asyncio.Event) -> None:
        while not stopping.is_set():
            if joiner := self._bed.joiner:
                await self._look_up(joiner)
            await asyncio.sleep(JOINER_PAUSE_S if joiner else LOOKUP_PAUSE_S)

    async def keep_fetching_packets(self, node: FaultyNode, stopping: asyncio.Event) -> None:
        """Detect a packet that a member has lost, even if a snapshot restores it later."""
        with closing(Connections()) as connections:
            while not stopping.is_set():
                start = node.starts
                name = self._known_name(node)
                if name.kind == PACKETS:
                    answer = await connections.request(node, "GET", name.path)
                    if answer.status == 404 and node.starts == start:
                        self.expired.append(f"{node} dropped {name.path}, {_age(name)}")
                await asyncio.sleep(LOOKUP_PAUSE_S)

    def _known_name(self, node: FaultyNode) -> Name:
        """Pick a random name that the node must have."""
        if isinstance(node, JoiningNode):
            current_s = node.created_s
        else:
            current_s = max(self.all_current_as_of_s, self._current_as_of.get((node, node.starts), 0.0))
        known = bisect_left(self.acknowledged, current_s, key=lambda name: name.acknowledged_s)
        first = self._rng.choice([0, max(0, known - NEWEST)])
        return self.acknowledged[self._rng.randrange(first, known)]

    async def _look_up(self, node: FaultyNode) -> None:
        start = node.starts
        name = self._known_name(node)
        who = "joiner" if isinstance(node, JoiningNode) else "member"
        query = dns.message.make_query(name.domain, "TXT")
        try:
            reply = await dns.asyncquery.udp(query, node.host, LOOKUP_S, node.dns_port, ignore_errors=True)
        except OSError, dns.exception.Timeout:
            self.outcomes[f"{who} timeout"] += 1
            return
        is_nodata = reply.rcode() == dns.rcode.NOERROR and not reply.answer
        outcome = "NODATA" if is_nodata else dns.rcode.to_text(reply.rcode())
        self.outcomes[f"{who} {outcome}"] += 1
        if outcome in ("NXDOMAIN", "NODATA") and node.starts == start:
            self.wrong_denials.append(f"{node} ({who}) answered {outcome} for {name.domain}, {_age(name)}")


def _age(name: Name) -> str:
    return f"acknowledged {time.monotonic() - name.acknowledged_s:.1f} s earlier"
