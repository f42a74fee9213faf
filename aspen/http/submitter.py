"""The interface through which a handler without a task reaches the cluster."""

from __future__ import annotations

from typing import Protocol

from aspen.base.eventual import Eventual, Promise
from aspen.base.telemetry.tracing import Trace
from aspen.state.commands import Command, Result
from aspen.state.ports import Consistency, Proposer


class Submitter(Proposer, Protocol):
    def submit(self, command: Command, trace: Trace) -> Promise[Result]:
        """Like `propose`, for a valid command on keys or packets that a client has requested."""
        ...

    def when_readable(self, consistency: Consistency) -> Eventual[None]:
        """Like `barrier`."""
        ...
