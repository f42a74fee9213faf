"""Falls back to an external source, the DHT, for public keys that aren't in the replica.

The answer pipeline is synchronous, but a DHT lookup takes time. The packet sources in this module therefore
raise `UnknownKey` for a key that hasn't been looked up yet. In the node process, `answer_with_lookups`
catches the exception, waits for the lookup, and runs the pipeline again. A UDP worker can't wait, so it
forwards the query to the node process instead (see `forward`).

If the lookup fails or times out, the answer is SERVFAIL rather than NXDOMAIN, because the key may have a
packet. This module never writes lookup results to the replica.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Container
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, Final, Protocol

from aspen.base.limits import DNS_CNAME_CHAIN
from aspen.base.ratelimit import rate_limit_key
from aspen.dns.answer.cluster_records import PacketSource
from aspen.errors import InvariantViolation, NetworkError
from aspen.state.packets.overdue import Choice

# A DNS query for a pkarr key that isn't stored here waits this long for the key to be looked up in the DHT.
DNS_DHT_WAIT_MS: Final = 2_500

_MAX_ATTEMPTS: Final = DNS_CNAME_CHAIN + 2
"""The limit on attempts to answer one query. Every alias in a chain can lead to another unknown key."""


class UnknownKey(Exception):
    """A public key hasn't been looked up recently, and its packet is missing from the replica, or overdue."""

    def __init__(
        self, public_key: bytes, source: ExternalSource | None = None, *, is_stored: bool = False
    ) -> None:
        """`source` is where to look the key up. It is None in a UDP worker, which can't wait for lookups."""
        super().__init__(public_key.hex())
        self.public_key = public_key
        self.source = source
        self.is_stored = is_stored


class ExternalSource(Protocol):
    """Looks up keys that aren't in the replica."""

    def choose(self, public_key: bytes, *, is_stored: bool) -> Choice:
        """Decide how to answer for a key. `is_stored` says whether the replica has a packet for it."""
        ...

    def found_answers(self, public_key: bytes) -> bytes | None:
        """Return the precomputed answers of a key for which `choose` has just returned `DHT`."""
        ...

    def start_refresh(self, public_key: bytes) -> object:
        """Start to look for a newer version of a stored packet."""
        ...

    async def refresh(self, public_key: bytes) -> None:
        """Look for a newer version of a stored packet, and wait briefly for it. This method never raises."""
        ...

    async def look_up(self, public_key: bytes, client: str) -> None:
        """Look up a key on behalf of a client, as identified by `rate_limit_key`. This method never raises.

        Afterwards `choose` has an answer, unless the source was unreachable or the client was rate limited.
        """
        ...


@dataclass(slots=True)
class ForwardingPacketSource:
    """The packet source of a UDP worker. It raises `UnknownKey` to have the query forwarded.

    A query is forwarded if its key isn't in the replica, or if the stored packet is due for a refresh.
    """

    _records: PacketSource
    _is_due_for_refresh: Callable[[bytes], bool]

    def packet_answers(self, public_key: bytes) -> bytes | None:
        block = self._records.packet_answers(public_key)
        if block is None or self._is_due_for_refresh(public_key):
            raise UnknownKey(public_key)
        return block


@dataclass(slots=True)
class FallbackPacketSource:
    """The packet source of the node process. It reads the replica or the external source's cache."""

    _records: PacketSource
    _source: ExternalSource
    _member_keys: Container[bytes] = ()
    """The keys that the cluster answers for even without a packet, and which therefore need no lookup."""
    defers_overdue: bool = False
    """True if the reader answers `UnknownKey` with `answer_with_lookups`, as the transports do. Other readers
    get an overdue packet at once, while it is refreshed in the background."""

    def packet_answers(self, public_key: bytes) -> bytes | None:
        """Raises `UnknownKey` if the key must be looked up first, and `NetworkError` if the lookup failed."""
        block = self._records.packet_answers(public_key)
        if block is None and public_key in self._member_keys:
            return None
        choice = self._source.choose(public_key, is_stored=block is not None)
        if choice is Choice.REPLICA:
            return block
        state = _lookup_state.get()
        was_attempted = state is not None and public_key in state.attempted_keys
        if choice is Choice.REFRESH:
            if not was_attempted and (self.defers_overdue or state is not None):
                raise UnknownKey(public_key, self._source, is_stored=True)
            self._source.start_refresh(public_key)
            return block
        # Outside `answer_with_lookups`, we can't mark the answer as external.
        if choice is Choice.DHT and state is not None:
            state.used_external_data = True
            return self._source.found_answers(public_key)
        if was_attempted:
            raise NetworkError("network_unreachable", "the key couldn't be looked up")
        raise UnknownKey(public_key, self._source)


class _LookupState:
    """The state of one `answer_with_lookups` call."""

    def __init__(self) -> None:
        self.attempted_keys: set[bytes] = set()
        """The keys for which a lookup was attempted, whether or not it succeeded."""
        self.used_external_data = False
        """True if the answer uses data from the external source."""


_lookup_state: ContextVar[_LookupState | None] = ContextVar("dht_lookup_state", default=None)


def uses_external_data() -> bool:
    """Return True if the current answer of `answer_with_lookups` uses data from the external source."""
    state = _lookup_state.get()
    return state is not None and state.used_external_data


async def answer_with_lookups[T](
    answer: Callable[[], Awaitable[T]], client: Any, wait_ms: int = DNS_DHT_WAIT_MS
) -> T:
    """Call `answer` and return its result, looking up the key and retrying whenever it raises `UnknownKey`.

    `client` is a socket address. All lookups together are limited to `wait_ms`.
    """
    deadline = asyncio.get_running_loop().time() + wait_ms / 1_000
    state = _LookupState()
    token = _lookup_state.set(state)
    try:
        for _ in range(_MAX_ATTEMPTS):
            state.used_external_data = False
            try:
                return await answer()
            except UnknownKey as error:
                state.attempted_keys.add(error.public_key)
                with suppress(TimeoutError):
                    async with asyncio.timeout_at(deadline):
                        if error.source is not None and error.is_stored:
                            await error.source.refresh(error.public_key)
                        elif error.source is not None:
                            await error.source.look_up(error.public_key, rate_limit_key(client[0]))
        raise InvariantViolation("a query referred to more unknown keys than a CNAME chain can contain")
    finally:
        _lookup_state.reset(token)
