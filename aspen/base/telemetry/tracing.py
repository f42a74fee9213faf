"""Request tracing, which records a request's ID and the time at which it reached each stage.

Every HTTP request has a `Trace` while it is being handled. The trace is available in the context variable
`CURRENT`, so it does not need to be passed around.

If the client supplied the request ID, the ID can also be *carried* in the Raft log along with the request's
command. Every member then logs the ID when it applies the command, so the write can be followed across the
cluster. The number of carried IDs is rate-limited (`TRACES_PER_S`).
"""

from __future__ import annotations

from contextvars import ContextVar
from typing import Final, Protocol

import msgspec

HEADER: Final = "X-Request-Id"


class WriteTimestamps(Protocol):
    """The timestamps of the transaction that applied a log entry."""

    handed_s: float
    """When the committed entry was passed to the writer thread."""
    begun_s: float
    """When the transaction began."""
    applied_s: float
    """When the entry had been applied."""
    durable_s: float
    """When the transaction had been synced to disk."""


class RequestClient(Protocol):
    """The connection state of the client that sent a request."""

    def is_gone(self) -> bool:
        """Return True if the client has disconnected, according to the kernel."""
        ...

    async def check(self) -> None:
        """Raise `ConnectionResetError` if the client has disconnected."""
        ...


class Trace(msgspec.Struct, eq=False):
    """The trace of one request. Timestamps come from `time.monotonic`, and are 0 until they are recorded.

    Every request has a trace but few are ever read, so recording a timestamp must be cheap.
    """

    request_id: str
    carried: bool
    """Whether the request ID is written to the Raft log."""
    began_s: float
    received_s: float = 0.0
    """When the request body was received."""
    verified_s: float = 0.0
    """When the pkarr packet in the body was verified."""
    queued_s: float = 0.0
    """When the request's last command was passed to the leader."""
    written: WriteTimestamps | None = None
    """The timestamps of the stages that follow `queued_s`."""
    streamed_s: float = 0.0
    """How long the response was deliberately held open, as in a long poll."""
    client: RequestClient | None = None
    """The client's connection, so that a write can be skipped if the client has disconnected. This is None
    after the request's first write, or if no check is needed."""

    def stages_ms(self, ended_s: float) -> dict[str, float]:
        """Return the duration of each stage that the request has completed."""
        end_times = {"receive": self.received_s, "verify": self.verified_s, "queue": self.queued_s}
        if (written := self.written) is not None:
            end_times |= {
                "commit": written.handed_s,
                "writer": written.begun_s,
                "apply": written.applied_s,
                "sync": written.durable_s,
            }
        stages: dict[str, float] = {}
        stage_start_s = self.began_s
        for stage, at_s in (end_times | {"answer": ended_s}).items():
            if at_s:
                stages[stage] = round((at_s - stage_start_s) * 1000, 3)
                stage_start_s = at_s
        return stages


CURRENT: Final[ContextVar[Trace | None]] = ContextVar("aspen_trace", default=None)
"""The trace of the request that is currently being handled."""


async def check_client() -> None:
    """Raise `ConnectionResetError` if the client has disconnected. Call this before starting a write."""
    trace = CURRENT.get()
    if trace is not None and trace.client is not None:
        await trace.client.check()
