"""The backlog of a task whose items are zones."""

from __future__ import annotations

from typing import Final

from aspen.base.backlog import Backlog, LogError
from aspen.dns.wire.name import name_to_text

WHOLE_TASK: Final = b""
"""The item for work that concerns no single zone, such as listing the zones."""


def zone_backlog(task: str, log_error: LogError | None = None) -> Backlog[bytes]:
    """Return a backlog of apexes."""
    return Backlog[bytes](task, _describe, zone_of=lambda apex: apex, log_error=log_error)


def _describe(apex: bytes) -> str:
    return "" if apex == WHOLE_TASK else name_to_text(apex)
