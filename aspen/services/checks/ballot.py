"""Publishes a voter's verdicts, so that the leader can count them."""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable
from typing import Final, Protocol

import msgspec

from aspen.errors import OutcomeUnknown
from aspen.services.checks.core.verdicts import Ballot
from aspen.services.checks.store import ballot_key
from aspen.state.kv.commands import KvDelete, KvSet
from aspen.state.kv.reader import LmdbKv
from aspen.state.ports import Proposer, propose_kv

_RENEWALS_PER_TTL: Final = 4
_GRANTS_IN_FLIGHT: Final = 4

# A voter's verdicts expire this long after it last renewed them.
CHECK_LEASE_MS: Final = 10_000

# Health reports a ballot that takes this long to commit. A failover needs two more commits, so the report
# outlasts the ballot by three times its delay, up to the second time.
CHECK_SLOW_BALLOT_MS: Final = 4_000
_CHECK_SLOW_REPORT_MS: Final = 30_000


class Member(Protocol):
    """The local member of the cluster. `aspen.raft.shell.member.ClusterMember` implements it."""

    @property
    def node_id(self) -> int: ...

    @property
    def term(self) -> int: ...

    @property
    def last_index(self) -> int: ...

    @property
    def applied_index(self) -> int: ...


class BallotPublisher:
    """Keeps a voter's ballot in a key with a lease, so that its verdicts expire if the voter fails.

    The key is written only when a verdict changes, and the lease is renewed in the leader's memory. A voter
    whose verdicts stay the same therefore adds nothing to the log.

    Call `publish` and `renew` from separate tasks, so that the lease doesn't expire during a slow write. Both
    take the time of a monotonic clock, and raise `ProposalError` or `KeyValueStoreError`.
    """

    def __init__(
        self, member: Member, kv: LmdbKv, proposer: Proposer, renew: Callable[[int], Awaitable[object]]
    ) -> None:
        self._member = member
        self._key = ballot_key(member.node_id)
        self._kv = kv
        self._proposer = proposer
        self._renew = renew
        self._lease = 0
        self._granted_values: deque[bytes] = deque(maxlen=_GRANTS_IN_FLIGHT)
        """The last ballots that were proposed together with a new lease."""
        self._renewed_ms = 0
        self._term = 0
        self._awaited_index = 0
        """The end of the log when a write last timed out. The write is repeated only once this is applied."""
        self._outdated_since_ms: int | None = None
        """The time in this term since which the stored ballot has been out of date, or None if it isn't."""
        self._slow_until_ms = 0

    def is_slow(self, now_ms: int) -> bool:
        """Return True while commits take so long that a failover may be late."""
        return self._delay_ms(now_ms) >= CHECK_SLOW_BALLOT_MS or now_ms < self._slow_until_ms

    def _delay_ms(self, now_ms: int) -> int:
        return 0 if self._outdated_since_ms is None else now_ms - self._outdated_since_ms

    def _own_lease(self) -> int:
        """Return the lease of the stored ballot, or 0 if this voter didn't create it.

        The lease is read from the replica, because a write that has timed out may still be committed.
        """
        entry = self._kv.get(self._key)
        if entry is None:
            return 0
        if entry.value in self._granted_values:
            self._lease = entry.lease
        return self._lease if entry.lease == self._lease else 0

    async def publish(self, ballot: Ballot | None, now_ms: int) -> None:
        """Bring the stored ballot up to date, or delete it if this node has nothing to probe."""
        if self._term != self._member.term:
            self._term = self._member.term
            self._awaited_index = 0
            self._outdated_since_ms = None
        entry = self._kv.get(self._key)
        if ballot is None:
            self._outdated_since_ms = None
            if entry is not None:
                await propose_kv(self._proposer, KvDelete((self._key,)))
            return
        value = msgspec.json.encode(ballot)
        lease = self._own_lease()
        if (delay_ms := self._delay_ms(now_ms)) >= CHECK_SLOW_BALLOT_MS:
            self._slow_until_ms = now_ms + min(3 * delay_ms, _CHECK_SLOW_REPORT_MS)
        if entry is None or entry.value != value or not lease:
            if self._outdated_since_ms is None:
                self._outdated_since_ms = now_ms
            if self._member.applied_index < self._awaited_index:
                return
            try:
                await self._write(value, lease)
            except OutcomeUnknown:
                self._awaited_index = self._member.last_index
                raise
        self._outdated_since_ms = None

    async def _write(self, value: bytes, lease: int) -> None:
        pairs = ((self._key, value),)
        if lease:
            await propose_kv(self._proposer, KvSet(pairs, lease))
        else:
            self._granted_values.append(value)
            await propose_kv(self._proposer, KvSet(pairs, ttl_ms=CHECK_LEASE_MS))

    async def renew(self, now_ms: int) -> None:
        """Renew the lease if that is due."""
        is_due = now_ms - self._renewed_ms >= CHECK_LEASE_MS // _RENEWALS_PER_TTL
        if is_due and (lease := self._own_lease()):
            await self._renew(lease)
            self._renewed_ms = now_ms
