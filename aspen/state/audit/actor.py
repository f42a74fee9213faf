"""Tracks who is changing the cluster.

The audit log names this actor. It also decides whether a write outlives its leader: a requested one is
proposed again if it is lost, and an automatic one is left to the next leader. So every interface through
which clients write must use `acting_as`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Final

from aspen.state.audit.commands import Actor
from aspen.state.zones.commands import ChangeChannel

AUTOMATIC: Final = Actor("cluster", "automatic")
"""The actor of a change that nobody has requested, such as a scheduled key rollover."""
THIS_PROCESS: Final = Actor("this process", ChangeChannel.PYTHON.value)
"""The actor of a change that is made through `aspen.api`."""


@dataclass(slots=True)
class _Scope:
    actor: Actor
    may_read: Callable[[str], bool] | None


_SCOPE: Final[ContextVar[_Scope | None]] = ContextVar("aspen_actor", default=None)


@contextmanager
def acting_as(actor: Actor, may_read: Callable[[str], bool] | None = None) -> Iterator[None]:
    """Attribute the changes that are proposed inside the block to `actor`.

    `may_read` tells which resources the actor may read, unless that is all of them.
    """
    scope = _Scope(actor, may_read)
    token = _SCOPE.set(scope)
    try:
        yield
    finally:
        _SCOPE.reset(token)
        # Tasks and timers that were started in the block have a copy of its context, and may outlive it.
        scope.actor = AUTOMATIC


def actor_may_read(resource: str) -> bool:
    scope = _SCOPE.get()
    return scope is None or scope.may_read is None or scope.may_read(resource)


def current_actor() -> Actor:
    scope = _SCOPE.get()
    return AUTOMATIC if scope is None else scope.actor


def is_requested() -> bool:
    """Return True if a client has asked for the current change, and False if the cluster makes it itself."""
    return current_actor() != AUTOMATIC
