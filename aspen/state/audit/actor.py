"""Tracks who is changing the cluster.

The audit log names this actor. It also decides whether a write outlives its leader: a requested one is
proposed again if it is lost, and an automatic one is left to the next leader. So every interface through
which clients write must use `acting_as`.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from contextvars import ContextVar
from typing import Final

from aspen.operations.zone_data import ChangeChannel
from aspen.state.audit.commands import Actor

AUTOMATIC: Final = Actor("cluster", "automatic")
"""The actor of a change that nobody has requested, such as a scheduled key rollover."""
THIS_PROCESS: Final = Actor("this process", ChangeChannel.PYTHON.value)
"""The actor of a change that is made through `aspen.api`."""


class _Scope:
    """Every write enters one of these. A `contextmanager` generator would be slower."""

    __slots__ = ("_token", "actor", "may_publish", "may_read")

    def __init__(self, actor: Actor, may_read: Callable[[str], bool] | None) -> None:
        self.actor = actor
        self.may_read = may_read
        self.may_publish = False

    def __enter__(self) -> None:
        self._token = _SCOPE.set(self)

    def __exit__(self, *_error: object) -> None:
        _SCOPE.reset(self._token)
        del self._token  # It refers to the context, which a long-lived task must not keep alive.
        # Tasks and timers that were started in the block have a copy of its context, and may outlive it.
        self.actor = AUTOMATIC


_SCOPE: Final[ContextVar[_Scope | None]] = ContextVar("aspen_actor", default=None)


def acting_as(
    actor: Actor, may_read: Callable[[str], bool] | None = None
) -> AbstractContextManager[None, None]:
    """Attribute the changes that are proposed inside the block to `actor`.

    `may_read` tells which resources the actor may read, unless that is all of them.
    """
    return _Scope(actor, may_read)


def actor_may_read(resource: str) -> bool:
    scope = _SCOPE.get()
    return scope is None or scope.may_read is None or scope.may_read(resource)


def allow_publishing() -> None:
    """Let the changes in the rest of the enclosing `acting_as` block show private records to more clients."""
    scope = _SCOPE.get()
    assert scope is not None
    scope.may_publish = True


def may_publish() -> bool:
    """Return True if the current request has `publish` (see `aspen.zones.privacy`)."""
    scope = _SCOPE.get()
    return scope is not None and scope.may_publish


def current_actor() -> Actor:
    scope = _SCOPE.get()
    return AUTOMATIC if scope is None else scope.actor


def is_requested() -> bool:
    """Return True if a client has asked for the current change, and False if the cluster makes it itself."""
    return current_actor() != AUTOMATIC
