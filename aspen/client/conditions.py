"""Conditions and permissions that apply to all writes in a block."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final

from aspen.operations import Exempt, Operation
from aspen.operations.conditions import IF_UNCHANGED

_FINGERPRINT: Final[ContextVar[str | None]] = ContextVar("aspen_fingerprint", default=None)
_PUBLISHES: Final[ContextVar[bool]] = ContextVar("aspen_publishes", default=False)


@contextmanager
def if_unchanged(fingerprint: str) -> Iterator[None]:
    """Make the write in the `with` block conditional on a result of a client's `fingerprint` method.

    If the object has changed, the write raises `ClientError` with the code `changed_since`. A write that
    can't have this condition, such as a change of records or keys, raises `TypeError`.
    """
    token = _FINGERPRINT.set(fingerprint)
    try:
        yield
    finally:
        _FINGERPRINT.reset(token)


@contextmanager
def publishing(is_allowed: bool = True) -> Iterator[None]:
    """Add `publish` to the writes in the `with` block that take it."""
    token = _PUBLISHES.set(is_allowed or _PUBLISHES.get())
    try:
        yield
    finally:
        _PUBLISHES.reset(token)


def condition_query(operation: Operation) -> dict[str, str]:
    """Return the query parameters that an enclosing `if_unchanged` or `publishing` adds to an operation."""
    query = {}
    if _PUBLISHES.get() and any(parameter.name == "publish" for parameter in operation.parameters):
        query["publish"] = "true"
    fingerprint = _FINGERPRINT.get()
    if fingerprint is None or operation.idempotency in (None, Exempt.NO_CHANGE, Exempt.TEST):
        return query
    if IF_UNCHANGED not in operation.parameters:
        raise TypeError(f"{operation.route} can't be used inside `if_unchanged`")
    return query | {IF_UNCHANGED.name: fingerprint}
