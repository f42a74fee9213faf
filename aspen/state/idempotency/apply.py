"""Applies `Idempotent`, which shares the table of idempotency keys with the key-value store."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final

import msgspec

from aspen.state.audit.commands import Audited
from aspen.state.context import ApplyContext
from aspen.state.idempotency.commands import (
    FirstChange,
    Idempotent,
    RequestRecord,
    RequestResult,
    RequestStatus,
    StoredResponse,
)
from aspen.state.kv.requests import RequestTable
from aspen.state.settings import SettingPut, settings_digest
from aspen.state.zones.commands import ZoneResult, ZoneStatus

RECORD_DECODER: Final = msgspec.msgpack.Decoder(RequestRecord)


def apply_idempotent(
    handlers: Mapping[type, Callable[[ApplyContext, Any], Any]], context: ApplyContext, command: Idempotent
) -> Any:
    table = RequestTable(context.store, context.txn, context.time_ms)
    table.collect_expired()
    record = RequestRecord()
    if (stored := table.get(command.key_hash)) is not None:
        if stored.digest != command.digest or not command.continues:
            return RequestResult(RequestStatus.OVERTAKEN)
        record = RECORD_DECODER.decode(stored.outcome)
        if record.response is not None:
            return RequestResult(RequestStatus.OVERTAKEN)
    elif not table.has_room_for(command.key_hash):
        return RequestResult(RequestStatus.TABLE_FULL)

    step = command.step
    if isinstance(step, StoredResponse):
        result = RequestResult(RequestStatus.FINISHED)
        record = RequestRecord(record.change, step)
    else:
        result = handlers[type(step)](context, step)
        if not took_effect(result):  # The node may plan the step again, for example after a conflict.
            return result
        if record.continuations and command.continuations is None and table.is_recent(command.key_hash):
            return result  # Otherwise a large record would be written again for each of a thousand zones.
        continuations = record.continuations if command.continuations is None else command.continuations
        record = RequestRecord(record.change or _first_change(command, result), continuations=continuations)
    table.put(command.key_hash, command.digest, msgspec.msgpack.encode(record))
    return result


def took_effect(result: object) -> bool:
    if isinstance(result, ZoneResult):
        return result.status is ZoneStatus.DONE
    return bool(getattr(result, "changed", False))


def _first_change(command: Idempotent, result: object) -> FirstChange:
    if not isinstance(result, ZoneResult):
        step = command.step.command if isinstance(command.step, Audited) else command.step
        digest = settings_digest({step.name: step.value}) if isinstance(step, SettingPut) else b""
        return FirstChange(setting_digest=digest)
    count = result.changed if command.planned_count is None else command.planned_count
    return FirstChange(result.serial, max(0, count + command.extra_count))
