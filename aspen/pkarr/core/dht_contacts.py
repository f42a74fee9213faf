"""What a DHT client remembers about other nodes: which respond, how quickly, and how often it may ask them.

libtorrent, which most nodes run, ignores a client for five minutes once it has received 50 messages from it
within ten seconds. The queries to each node are therefore limited by a token bucket. In the public DHT, this
only spreads the first queries of the lookups over more contacts. In a small DHT, where every lookup asks the
same nodes, it sets the pace. Publications leave a part of each bucket to the lookups that clients wait for.
"""

from __future__ import annotations

import heapq
from typing import Final

from aspen.base import limits
from aspen.base.ratelimit import keep_latest
from aspen.identity import Address
from aspen.pkarr.core.krpc import DhtContact

# A query has *stalled* after this many average round trips, but not before its timeout divided by the second
# value. The next node is then asked too.
_DHT_STALL_ROUND_TRIPS: Final = 2
_DHT_STALL_DIVISOR: Final = 5
# A lookup prefers to start from nodes that have used up at most this much of their burst.
_DHT_NODE_BUSY_QUERIES: Final = 3
# The queries to this many nodes are counted.
_DHT_PACED_NODES: Final = 8_192

# Publications leave this much of `DHT_NODE_BURST` to other lookups.
DHT_NODE_RESERVE: Final = 4


_ROUND_TRIP_GAIN: Final = 1 / 16
"""The weight of a new sample in the average round-trip time."""


class Contacts:
    def __init__(self) -> None:
        self._ids: dict[Address, int] = {}
        """The IDs of responsive nodes, with the most recent last."""
        self._refilled_at_s: dict[Address, float] = {}
        """The time at which the bucket of each recently queried node is full again."""
        self._round_trip_s = 0.0

    def __len__(self) -> int:
        return len(self._ids)

    def add(self, contact: DhtContact, round_trip_s: float) -> None:
        """Remember a node that has responded."""
        keep_latest(self._ids, contact.address, int.from_bytes(contact.node_id), limits.DHT_NODES)
        gain = _ROUND_TRIP_GAIN if self._round_trip_s else 1
        self._round_trip_s += gain * (round_trip_s - self._round_trip_s)

    def forget(self, address: Address) -> None:
        self._ids.pop(address, None)

    def seeds(self, target: bytes, now_s: float) -> list[DhtContact]:
        """Return the nodes to start a lookup from: the closest ones, preferably those that aren't busy."""
        target_int = int.from_bytes(target)
        busy_after_s = now_s + _DHT_NODE_BUSY_QUERIES / limits.DHT_NODE_QUERIES_PER_S
        refilled_at_s = self._refilled_at_s
        ranked = (
            (refilled_at_s.get(address, now_s) > busy_after_s, node_id ^ target_int, address)
            for address, node_id in self._ids.items()
        )
        best = heapq.nsmallest(limits.DHT_SEEDS, ranked)
        return [DhtContact(self._ids[address].to_bytes(len(target)), address) for *_, address in best]

    def claim_query(self, address: Address, now_s: float, *, is_urgent: bool) -> bool:
        """Take a token for one query to a node. Return False if the query has to wait."""
        burst = limits.DHT_NODE_BURST - (0 if is_urgent else DHT_NODE_RESERVE)
        interval_s = 1 / limits.DHT_NODE_QUERIES_PER_S
        refilled_at_s = max(self._refilled_at_s.get(address, now_s), now_s) + interval_s
        if refilled_at_s > now_s + burst * interval_s:
            return False
        keep_latest(self._refilled_at_s, address, refilled_at_s, _DHT_PACED_NODES)
        return True

    @property
    def stall_s(self) -> float:
        """The time after which a query probably won't be answered."""
        shortest_s = limits.DHT_QUERY_MS / _DHT_STALL_DIVISOR / 1_000
        return max(shortest_s, _DHT_STALL_ROUND_TRIPS * self._round_trip_s)
