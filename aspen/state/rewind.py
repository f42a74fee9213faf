"""Rewinds the state machine's time after a wrong clock has moved it into the future.

The state machine's time is the highest timestamp in the log. After a single write from a leader whose clock
is a month ahead, that time would stand still for a month. New signatures would appear expired, secondary
zones wouldn't be refreshed, and neither packets nor idempotency keys would age.

`ClockRewind` is the only command that lowers the time. It also *clamps* the stored timestamps that determine
when something expires or becomes due: any that are in the future are set to the new time.

Timestamps that are only displayed, such as those in a zone's history, are left unchanged. The timestamps of
tombstones are also left unchanged, because keeping a tombstone for longer is harmless.
"""

from __future__ import annotations

from typing import Final

import msgspec

from aspen.base.limits.format import CLOCK_REWIND_BATCH
from aspen.state.commands import ClockRewindResult
from aspen.state.context import ApplyContext
from aspen.state.kv.requests import RequestTable
from aspen.state.packets.table import clamp_packet_times
from aspen.state.store.environment import TableStore
from aspen.state.zones.tables import ZoneTables

TIME_KEY: Final = b"time_ms"
"""The key of the state machine's time in the table `machine`."""
_UNFINISHED_KEY: Final = b"rewinding"
"""This key exists in the table `machine` while a rewind is incomplete, so that a new leader can resume it."""


def apply_clock_rewind(context: ApplyContext) -> ClockRewindResult:
    """Clamp a batch of timestamps to `context.time_ms`, which the state machine has already rewound."""
    _clamp_zone_times(context)
    clamped_packets = clamp_packet_times(context, CLOCK_REWIND_BATCH)
    clamped_requests = RequestTable(context.store, context.txn, context.time_ms).clamp_times(
        CLOCK_REWIND_BATCH
    )
    more = clamped_packets == CLOCK_REWIND_BATCH or clamped_requests == CLOCK_REWIND_BATCH
    table = context.store.tables["machine"]
    if more:
        context.txn.put(_UNFINISHED_KEY, b"", db=table)
    else:
        context.txn.delete(_UNFINISHED_KEY, db=table)
    return ClockRewindResult(more)


def _clamp_zone_times(context: ApplyContext) -> None:
    """Clamp the times of imports in progress, and of the last refresh of each secondary zone."""
    tables = ZoneTables(context.store, context.txn)
    now_ms = context.time_ms
    for stage_id, stage in tables.stages():
        if stage.at_ms > now_ms:
            tables.put_stage(stage_id, msgspec.structs.replace(stage, at_ms=now_ms))
    for zone_id, state in tables.secondary_states():
        if state.refreshed_at_ms > now_ms:
            tables.put_secondary_state(zone_id, msgspec.structs.replace(state, refreshed_at_ms=now_ms))


def stored_time_ms(store: TableStore) -> int:
    """Return the state machine's time in this replica, or 0 before the first command."""
    with store.read() as txn:
        return int.from_bytes(txn.get(TIME_KEY, db=store.tables["machine"]) or b"", "big")


def is_rewind_unfinished(store: TableStore) -> bool:
    with store.read() as txn:
        return txn.get(_UNFINISHED_KEY, db=store.tables["machine"]) is not None
