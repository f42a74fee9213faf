"""The command that ties a write to the idempotency key of its request."""

from __future__ import annotations

from enum import StrEnum

import msgspec

from aspen.state.audit.commands import Audited
from aspen.state.kv.commands import KvPlainCommand
from aspen.state.settings import SettingCommand
from aspen.state.zones.commands import ZoneCommand

Step = Audited | ZoneCommand | SettingCommand | KvPlainCommand
"""The commands that a request may consist of."""


class StoredResponse(msgspec.Struct, frozen=True, tag=94, array_like=True, forbid_unknown_fields=True):
    status: int
    body: bytes | None
    """None if the body is too large to store, was streamed, or may contain a secret."""


class Idempotent(msgspec.Struct, frozen=True, tag=93, array_like=True, forbid_unknown_fields=True):
    """Apply one step of a request, or finish the request by storing its response.

    The result is that of the step, or a `RequestResult` if no step was applied.
    """

    key_hash: bytes
    digest: bytes
    """The hash of the request and its caller."""
    step: Step | StoredResponse
    continues: bool = False
    """True if the proposer knows that the request has already changed something."""
    planned_count: int | None = None
    """The number of changed records, if the step's own result doesn't have it, as in a signed zone."""
    extra_count: int = 0
    """What the response adds to that number, for example for comments."""
    continuations: dict[str, bytes] | None = None
    """What a repeat needs for the later steps, by name. None keeps what an earlier step has stored."""


def continuations_size(continuations: dict[str, bytes]) -> int:
    return len(msgspec.msgpack.encode(continuations))


class FirstChange(msgspec.Struct, frozen=True, array_like=True):
    """The result of the first step that took effect. The numbers are 0 unless it changed a zone."""

    serial: int = 0
    changed: int = 0
    setting_digest: bytes = b""
    """The hash of the setting that the step has put, if any."""


class RequestRecord(msgspec.Struct, frozen=True, array_like=True):
    """What is stored under an idempotency key."""

    change: FirstChange | None = None
    response: StoredResponse | None = None
    """None until an attempt has finished."""
    continuations: dict[str, bytes] = {}
    """Empty once there is a response."""


class RequestStatus(StrEnum):
    FINISHED = "finished"
    """The response was stored."""
    OVERTAKEN = "overtaken"
    """Another attempt, or another request with this key, came first."""
    TABLE_FULL = "table_full"


class RequestResult(msgspec.Struct, frozen=True):
    status: RequestStatus
