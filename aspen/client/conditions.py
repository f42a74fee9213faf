"""Makes a write depend on the fingerprint of an object."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final

from aspen.operations import Exempt, Operation
from aspen.operations.conditions import IF_UNCHANGED

_FINGERPRINT: Final[ContextVar[str | None]] = ContextVar("aspen_fingerprint", default=None)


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


def condition_query(operation: Operation) -> dict[str, str]:
    """Return the query parameters that an enclosing `if_unchanged` adds to an operation."""
    fingerprint = _FINGERPRINT.get()
    if fingerprint is None or operation.idempotency in (None, Exempt.NO_CHANGE):
        return {}
    if IF_UNCHANGED not in operation.parameters:
        raise TypeError(f"{operation.route} can't be used inside `if_unchanged`")
    return {IF_UNCHANGED.name: fingerprint}
