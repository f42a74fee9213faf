"""Tracks the request with an idempotency key that the current task works for, if there is one."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Final

from aspen.base import limits
from aspen.errors import HttpError, KeyValueStoreError
from aspen.operations.idempotency import ALREADY_APPLIED, POSSIBLY_INCOMPLETE
from aspen.state.idempotency.apply import took_effect
from aspen.state.idempotency.commands import (
    FirstChange,
    Idempotent,
    RequestResult,
    RequestStatus,
    Step,
    StoredResponse,
)
from aspen.state.idempotency.conditions import Condition
from aspen.state.kv.requests import table_full_reason
from aspen.state.settings import SettingPut, settings_digest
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
    continuations: dict[str, bytes] = field(default_factory=dict)
    """What the key must hold after the next change (see `aspen.state.idempotency.continuation`)."""
    stored_continuations: dict[str, bytes] = field(default_factory=dict)
    max_continuation_bytes: int = limits.REQUEST_CONTINUATION_BYTES
    has_partly_failed: bool = False

    def wrap(self, step: Step | StoredResponse) -> Idempotent:
        saves = self.continuations != self.stored_continuations and not isinstance(step, StoredResponse)
        return Idempotent(
            self.key_hash,
            self.digest(),
            step,
            self.has_changed,
            self.planned_count,
            self.extra_count,
            self.continuations if saves else None,
        )

    def observe(self, result: object) -> None:
        """Note the result of a wrapped command. Raises `Overtaken` or `KeyValueStoreError.TooMany`."""
        if not isinstance(result, RequestResult):
            if took_effect(result):
                self.has_changed = True
                self.stored_continuations = self.continuations
        elif result.status is RequestStatus.OVERTAKEN:
            raise Overtaken
        elif result.status is RequestStatus.TABLE_FULL:
            raise KeyValueStoreError.TooMany(table_full_reason())


@dataclass(slots=True)
class _Scope:
    attempt: Attempt | None
    condition: Condition | None


_SCOPE: Final[ContextVar[_Scope | None]] = ContextVar("aspen_attempt", default=None)


@contextmanager
def part_of(attempt: Attempt | None, condition: Condition | None = None) -> Iterator[None]:
    """Make the commands of the block steps of `attempt`. With None, they must be safe to repeat.

    They are subject to `condition`, and not to that of an enclosing block.
    """
    scope = _Scope(attempt, condition)
    token = _SCOPE.set(scope)
    try:
        yield
    finally:
        _SCOPE.reset(token)
        scope.attempt = scope.condition = None  # A task that was started in the block may outlive it.


def current_attempt() -> Attempt | None:
    scope = _SCOPE.get()
    return None if scope is None else scope.attempt


def pending_condition() -> Condition | None:
    scope = _SCOPE.get()
    condition = None if scope is None else scope.condition
    return condition if condition is not None and condition.is_pending else None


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


def note_partial_failure() -> None:
    """Say that the response reports a failure despite its status, so that no repeat claims success."""
    if (attempt := current_attempt()) is not None:
        attempt.has_partly_failed = True


def require_same_setting(put: SettingPut) -> None:
    """Raise `already_applied` if an earlier attempt has put something else, so that `put` isn't reported."""
    attempt = current_attempt()
    change = None if attempt is None else attempt.to_skip
    if change is not None and change.setting_digest != settings_digest({put.name: put.value}):
        raise already_applied()


def already_applied() -> HttpError:
    reason = "an earlier attempt has applied this write, but its response is no longer available"
    return HttpError(409, ALREADY_APPLIED, reason)


def possibly_incomplete(detail: str) -> HttpError:
    reason = f"an earlier attempt has run, but may have applied only a part of this write: {detail}"
    return HttpError(409, POSSIBLY_INCOMPLETE, reason)
