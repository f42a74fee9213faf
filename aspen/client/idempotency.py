"""Gives each write an idempotency key, so that it can be repeated on another node.

A client that gets no response can't ask whether its key was honored, so it must know beforehand. Every
version honors keys in the key-value store. For other writes, the client first asks the cluster. From then on,
a node either honors a key or refuses the write.

An *automatic* key is one that the caller didn't choose. If the cluster can't honor it, the write is sent
without it, and isn't repeated.
"""

from __future__ import annotations

import os
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final

from aspen.base import limits
from aspen.errors import ClientError, ClientOutcomeUnknown, ClientUnavailable
from aspen.operations.idempotency import AUTOMATIC, KEY

type Send[T] = Callable[[Mapping[str, str]], Awaitable[T]]
"""Sends a write with additional headers."""

_KEY_BYTES: Final = 16


class KeySequence:
    """The keys for the writes of one block. The first is `key`, and the others are derived from it."""

    def __init__(self, key: str | None) -> None:
        self.is_automatic = key is None
        self.key = os.urandom(_KEY_BYTES).hex() if key is None else key
        self.is_open = True
        self.answered = 0
        """The number of writes that have succeeded, or have been refused for good."""
        self.unresolved: ClientOutcomeUnknown | None = None
        """The error of the write that is being repeated, until a node reports its outcome."""
        self._sent = 0
        self._first_sent_s: float | None = None
        self._has_write_without_key = False

    def rewind(self, error: ClientError) -> None:
        """Reuse the key of the write that has just failed, if any. Writes must not be concurrent."""
        self._sent = self.answered
        if isinstance(error, ClientOutcomeUnknown):
            self.unresolved = error

    async def send[T](self, request: Send[T]) -> T:
        """Send a write with the next key."""
        if self.unresolved is not None and not self._is_repeatable():
            self.unresolved.idempotency_key = None
            raise self.unresolved
        headers = {KEY.name: self._next_key()}
        position = self._sent
        if self.is_automatic and self.unresolved is None:
            headers[AUTOMATIC] = "true"
        try:
            response = await request(headers)
        except ClientOutcomeUnknown as error:
            error.idempotency_key = self.key if self._is_repeatable() else None
            raise
        except ClientUnavailable as error:
            if not refuses_automatic_key(error, headers):
                if self._sent == position:  # The caller's own retry must not shift the later keys.
                    self._sent -= 1
                raise
            self._has_write_without_key = True
            response = await request({})
        except ClientError as error:
            if not hides_outcome(error):
                self._note_answer()
            raise
        self._note_answer()
        return response

    def _note_answer(self) -> None:
        self.answered += 1
        self.unresolved = None

    def _is_repeatable(self) -> bool:
        is_recent = self._first_sent_s is not None and may_still_repeat(self._first_sent_s)
        return is_recent and not self._has_write_without_key

    def _next_key(self) -> str:
        if self._first_sent_s is None:
            self._first_sent_s = time.monotonic()
        self._sent += 1
        if self._sent == 1:
            return self.key
        import hashlib  # Most commands make only one write.

        return hashlib.sha256(f"{self._sent} {self.key}".encode()).digest()[:_KEY_BYTES].hex()


_CURRENT: Final[ContextVar[KeySequence | None]] = ContextVar("aspen_idempotency_keys", default=None)


@contextmanager
def idempotent_writes(key: str | None = None) -> Iterator[str]:
    """Send each write in the `with` block with an idempotency key, from any client, blocking or not.

    `Client` and `SyncClient` then repeat a write on the next node if its outcome is unknown. If no node can
    tell, `ClientOutcomeUnknown.idempotency_key` is the `key` with which to run the block again. That is safe
    if it makes the same writes in the same order.

    Without `key`, a random one is used, and a write goes ahead without it if the cluster has no room for it.
    With `key`, such a write raises `ClientUnavailable`. Lease renewals, sessions and locks get no key.
    """
    keys = KeySequence(key)
    token = _CURRENT.set(keys)
    try:
        yield keys.key
    finally:
        _CURRENT.reset(token)
        keys.is_open = False  # A task that was started in the block may outlive it.


@contextmanager
def without_keys() -> Iterator[None]:
    """Exempt the writes of the block from an enclosing `idempotent_writes`."""
    token = _CURRENT.set(None)
    try:
        yield
    finally:
        _CURRENT.reset(token)


def current_keys() -> KeySequence | None:
    keys = _CURRENT.get()
    return keys if keys is not None and keys.is_open else None


def may_still_repeat(first_sent_s: float) -> bool:
    return time.monotonic() - first_sent_s < limits.CLIENT_REPEAT_MS / 1_000


def refuses_automatic_key(error: ClientError, headers: Mapping[str, str]) -> bool:
    return error.code == "too_many" and AUTOMATIC in headers


def hides_outcome(error: ClientError) -> bool:
    """Return True if the refusal of a repeat doesn't tell what became of the earlier attempt."""
    is_misdirected = error.code.startswith("http_") or error.code in ("unknown_route", "no_admin_routes")
    return is_misdirected or error.status in (401, 403) or error.code == "request_reused"
