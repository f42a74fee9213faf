"""Publishes a voter's verdicts, so that the leader can count them."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final

import msgspec

from aspen import limits
from aspen.checks.core.verdicts import Ballot
from aspen.checks.store import ballot_key
from aspen.state.kv.commands import KvDelete, KvSet
from aspen.state.kv.reader import LmdbKv
from aspen.state.ports import Proposer, propose_kv

_RENEWALS_PER_TTL: Final = 4


class BallotPublisher:
    """Keeps a voter's ballot in a key with a lease, so that its verdicts expire if the voter fails.

    The key is written only when a verdict changes, and the lease is renewed in the leader's memory. A voter
    whose verdicts stay the same therefore adds nothing to the log.
    """

    def __init__(
        self, node_id: int, kv: LmdbKv, proposer: Proposer, renew: Callable[[int], Awaitable[object]]
    ) -> None:
        self._key = ballot_key(node_id)
        self._kv = kv
        self._proposer = proposer
        self._renew = renew
        self._lease = 0
        self._renewed_ms = 0

    async def publish(self, ballot: Ballot | None, now_ms: int) -> None:
        """Bring the stored ballot up to date, or delete it if this node has nothing to probe.

        `now_ms` is from a monotonic clock. Raises `ProposalError` or `KeyValueStoreError`.
        """
        entry = self._kv.get(self._key)
        if ballot is None:
            if entry is not None:
                await propose_kv(self._proposer, KvDelete((self._key,)))
            return
        value = msgspec.json.encode(ballot)
        pairs = ((self._key, value),)
        if entry is None or not self._lease or entry.lease != self._lease:
            written, _ = await propose_kv(self._proposer, KvSet(pairs, ttl_ms=limits.CHECK_LEASE_MS))
            self._lease = written.lease
            self._renewed_ms = now_ms
            return
        if entry.value != value:
            await propose_kv(self._proposer, KvSet(pairs, self._lease))
        if now_ms - self._renewed_ms >= limits.CHECK_LEASE_MS // _RENEWALS_PER_TTL:
            await self._renew(self._lease)
            self._renewed_ms = now_ms
