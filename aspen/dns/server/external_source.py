"""Looks up keys in an external source, the DHT, if they aren't in the replica.

A DNS answer is made synchronously, but a lookup takes time. So the records raise `UnknownKey` for a key that
wasn't looked up yet. `answering`, in the node process, catches it, waits for the lookup, and makes the answer
again from the start. If there is no result by then, the answer is SERVFAIL: the key may have a packet. A UDP
worker can't wait and passes the query to the node process (`forward`).

This module never writes what it has found to the replica.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, Final, Protocol, TypeVar

from aspen.base.ratelimit import peer_of
from aspen.dns.answer.cluster_records import PacketSource
from aspen.errors import InvariantViolation, NetworkError
from aspen.limits import DNS_CNAME_CHAIN, DNS_ELSEWHERE_MS

T = TypeVar("T")

_TRIES: Final = DNS_CNAME_CHAIN + 2
"""Each alias of a chain may lead to another key."""


class UnknownKey(Exception):
    """A key isn't in the replica and wasn't looked up recently."""

    def __init__(self, public_key: bytes, elsewhere: ExternalSource | None = None) -> None:
        """`elsewhere` is the source to ask; None in a UDP worker, which can't wait for it."""
        super().__init__(public_key.hex())
        self.public_key = public_key
        self.elsewhere = elsewhere


class ExternalSource(Protocol):
    """Looks up keys that aren't in the replica."""

    def known(self, public_key: bytes) -> tuple[bool, bytes | None]:
        """Whether there is a recent result, and the prepared answers if a packet was found."""
        ...

    def served(self, public_key: bytes) -> None:
        """Answers from the replica were sent. The source may look for a more recent packet in the
        background."""
        ...

    async def look_up(self, public_key: bytes, client: str) -> None:
        """Look up a key for a client (`peer_of`). Then it is `known`, unless the source can't be reached, or
        the client has too many lookups. Never raises."""
        ...


@dataclass(slots=True)
class RaisingRecords:
    """The records of a UDP worker. Raises `UnknownKey` for keys that aren't in the replica, and for stored
    ones that are due for a check: the node process then answers from the replica and looks for a more recent
    packet."""

    _records: PacketSource
    _is_due: Callable[[bytes], bool]

    def packet_answers(self, public_key: bytes) -> bytes | None:
        answers = self._records.packet_answers(public_key)
        if answers is None or self._is_due(public_key):
            raise UnknownKey(public_key)
        return answers


@dataclass(slots=True)
class FallbackRecords:
    """The records of the node process: the replica, then the results of the external source."""

    _records: PacketSource
    _elsewhere: ExternalSource

    def packet_answers(self, public_key: bytes) -> bytes | None:
        """Raises `UnknownKey` if the key must be looked up first, `NetworkError` if that has failed."""
        answers = self._records.packet_answers(public_key)
        if answers is not None:
            self._elsewhere.served(public_key)
            return answers
        known, answers = self._elsewhere.known(public_key)
        waiting = _waiting.get()
        if waiting is None:
            # Only `answering` can wait, and only there is an answer marked as external.
            if not known or answers is not None:
                raise UnknownKey(public_key, self._elsewhere)
            return None
        if not known:
            if public_key in waiting.given_up:
                raise NetworkError("network_unreachable", "the key couldn't be looked up")
            raise UnknownKey(public_key, self._elsewhere)
        waiting.foreign |= answers is not None
        return answers


class _Waiting:
    """The state of one call of `answering`."""

    def __init__(self) -> None:
        self.given_up: set[bytes] = set()
        """Keys that were looked up, with or without a result."""
        self.foreign = False
        """Whether the answer uses data from the external source."""


_waiting: ContextVar[_Waiting | None] = ContextVar("waiting", default=None)


def is_foreign() -> bool:
    """Whether the current answer uses data from the external source. For use within `answering`."""
    waiting = _waiting.get()
    return waiting is not None and waiting.foreign


async def answering(answer: Callable[[], Awaitable[T]], client: Any, wait_ms: int = DNS_ELSEWHERE_MS) -> T:
    """Call `answer` and return its result. If it raises `UnknownKey`, look up the key for the client, whose
    address is in the form of the socket, and call it again. All lookups together take at most `wait_ms`."""
    ends_at = asyncio.get_running_loop().time() + wait_ms / 1_000
    waiting = _Waiting()
    token = _waiting.set(waiting)
    try:
        for _ in range(_TRIES):
            waiting.foreign = False
            try:
                return await answer()
            except UnknownKey as unknown:
                waiting.given_up.add(unknown.public_key)
                with suppress(TimeoutError):
                    async with asyncio.timeout_at(ends_at):
                        if unknown.elsewhere is not None:
                            await unknown.elsewhere.look_up(unknown.public_key, peer_of(client[0]))
        raise InvariantViolation("more unknown keys than a chain of aliases can have")
    finally:
        _waiting.reset(token)
