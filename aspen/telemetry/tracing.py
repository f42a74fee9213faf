"""Traces: the id of a request, and the times at which it reached each stage.

Every HTTP request has a `Trace` while it is answered. All code finds it in `CURRENT`, so functions needn't
pass it on. The id of a *carried* trace is also written to the Raft log beside the request's command, and
every member logs it when it applies the command (`raft.core.ports`). Only requests to which the client
gave an id are carried, and only a few each second.
"""

from __future__ import annotations

import re
from contextvars import ContextVar
from itertools import count
from typing import Final, Protocol

import msgspec

from aspen.limits import REQUEST_ID_CHARS

HEADER: Final = "X-Request-Id"
_ID: Final = re.compile(rf"[A-Za-z0-9._:/+=@-]{{1,{REQUEST_ID_CHARS}}}")


class Written(Protocol):
    """Times of the transaction that applied an entry."""

    handed_s: float
    """When the entry, known to be committed, was passed to the writer thread."""
    begun_s: float
    applied_s: float
    durable_s: float


class RequestClient(Protocol):
    def has_closed(self) -> bool: ...

    def is_gone(self) -> bool: ...

    async def check(self) -> None:
        """Raises `ConnectionResetError` if it has disconnected."""
        ...


class Trace(msgspec.Struct, eq=False):
    """The trace of one request. Times are those of `time.monotonic`; 0 means not yet.

    Every request has one and few are ever read, so recording a time must be cheap.
    """

    request_id: str
    carried: bool
    began_s: float
    received_s: float = 0.0
    verified_s: float = 0.0
    """When the body was received, and when the packet in it was verified."""
    queued_s: float = 0.0
    """When the request's last command was passed to a leader."""
    written: Written | None = None
    """The times after that."""
    streamed_s: float = 0.0
    """How long the request lasted because the client wanted it to, such as a long poll."""
    client: RequestClient | None = None
    """A write begins only if this client is still connected; None after the first write, or if it needn't
    be."""

    def stages_ms(self, ended_s: float) -> dict[str, float]:
        """The duration of each stage that the request has reached."""
        ends = {"receive": self.received_s, "verify": self.verified_s, "queue": self.queued_s}
        if (written := self.written) is not None:
            ends |= {
                "commit": written.handed_s,
                "writer": written.begun_s,
                "apply": written.applied_s,
                "sync": written.durable_s,
            }
        stages: dict[str, float] = {}
        before_s = self.began_s
        for stage, at_s in (ends | {"answer": ended_s}).items():
            if at_s:
                stages[stage] = round((at_s - before_s) * 1000, 3)
                before_s = at_s
        return stages


CURRENT: Final[ContextVar[Trace | None]] = ContextVar("aspen_trace", default=None)
"""The trace of the request that is being answered."""


async def check_client() -> None:
    """Call this before a write begins. Raises `ConnectionResetError` if the client has disconnected."""
    trace = CURRENT.get()
    if trace is not None and trace.client is not None:
        await trace.client.check()


class RequestIds:
    """Assigns ids to the requests of one listener."""

    def __init__(self, prefix: str) -> None:
        """`prefix` distinguishes this process's ids from those of others."""
        self._prefix = prefix + "-"
        self._count = count(1)

    def of(self, given_untrusted: str | None) -> tuple[str, bool]:
        """A request's id, and whether it is the client's. An invalid id of a client is ignored."""
        if given_untrusted is not None and _ID.fullmatch(given_untrusted):
            return given_untrusted, True
        return self.new(), False

    def new(self) -> str:
        return f"{self._prefix}{next(self._count):x}"
