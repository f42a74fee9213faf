"""The context of a change that a program makes through one of its nodes."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from structlog.contextvars import bound_contextvars

from aspen.state.audit.actor import THIS_PROCESS, acting_as, allow_publishing


@contextmanager
def acting_on(node_id: int, *, publish: bool = False) -> Iterator[None]:
    """Name this process in the audit log, and the node in the log. The calling task belongs to no node."""
    with acting_as(THIS_PROCESS), bound_contextvars(node=node_id):
        if publish:
            allow_publishing()
        yield
