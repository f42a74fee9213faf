"""Tracks the request with an idempotency key that the current task works for, if there is one."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Final

from aspen.errors import KeyValueStoreError
from aspen.state.idempotency.apply import took_effect
from aspen.state.idempotency.commands import (
    FirstChange,
    Idempotent,
    RequestResult,
    RequestStatus,
    Step,
    StoredResponse,
)
from aspen.state.kv.requests import TOO_MANY_IDEMPOTENCY_KEYS
from aspen.state.zones.commands import ZoneResult, ZoneStatus


class Overtaken(Exception):
    """Another attempt came first. This isn't an `AspenError`, because no handler may carry on after it."""


@dataclass(slots=True, eq=False)
class Attempt:
    """One run of a request's handler."""

    key_hash: bytes
    digest: Callable[[], bytes]
    """Returns the hash of the request. That of an upload is complete only when the upload is."""
    has_changed: bool = False
    """True once this attempt or an earlier one has changed something."""
    to_skip: FirstChange | None = None
    """The change that an earlier attempt has made, until the handler reaches it."""
    planned_count: int | None = None
    extra_count: int = 0

    def wrap(self, step: Step | StoredResponse) -> Idempotent:
        return Idempotent(
            self.key_hash, self.digest(), step, self.has_changed, self.planned_count, self.extra_count
        )

    def observe(self, result: object) -> None:
        """Note the result of a wrapped command. Raises `Overtaken` or `KeyValueStoreError.TooMany`."""
        if not isinstance(result, RequestResult):
            self.has_changed |= took_effect(result)
        elif result.status is RequestStatus.OVERTAKEN:
            raise Overtaken
        elif result.status is RequestStatus.TABLE_FULL:
            raise KeyValueStoreError.TooMany(TOO_MANY_IDEMPOTENCY_KEYS)


@dataclass(slots=True)
class _Scope:
    attempt: Attempt | None


_SCOPE: Final[ContextVar[_Scope | None]] = ContextVar("aspen_attempt", default=None)


@contextmanager
def part_of(attempt: Attempt | None) -> Iterator[None]:
    """Make the commands of the block steps of `attempt`. With None, they must be safe to repeat."""
    scope = _Scope(attempt)
    token = _SCOPE.set(scope)
    try:
        yield
    finally:
        _SCOPE.reset(token)
        scope.attempt = None  # A task that was started in the block may outlive it.


def current_attempt() -> Attempt | None:
    scope = _SCOPE.get()
    return None if scope is None else scope.attempt


def has_taken_effect() -> bool:
    """Return True if any attempt at the current request has changed something."""
    attempt = current_attempt()
    return attempt is not None and attempt.has_changed


def skip_applied_change() -> ZoneResult | None:
    """Return the result of the request's change if an earlier attempt has made it. The caller must skip it.

    Only the first caller gets the result, because any later command merely follows up on the change.
    """
    attempt = current_attempt()
    if attempt is None or attempt.to_skip is None:
        return None
    change = attempt.to_skip
    attempt.to_skip = None
    return ZoneResult(ZoneStatus.DONE, change.serial, change.changed)


def expect_changed_records(count: int) -> None:
    """Say how many records the next command changes for the user, so that a repeat can report that too."""
    if (attempt := current_attempt()) is not None:
        attempt.planned_count = count
