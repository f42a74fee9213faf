"""Applies `PacketsFrom`, which records who sent each new pkarr key, and `PacketsEvict`, which removes keys.

The leader chooses which keys to evict (`aspen.pkarr.eviction`), so the eviction policy isn't part of the
replicated format.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from aspen.state.context import ApplyContext
from aspen.state.packets import table
from aspen.state.packets.admissions import NOT_EVICTABLE
from aspen.state.packets.commands import (
    EvictResult,
    PacketCommandResult,
    PacketsEvict,
    PacketsFrom,
    public_keys_in,
)
from aspen.state.packets.events import PacketEventKind, append_events, event_row


def apply_packets_from(context: ApplyContext, command: PacketsFrom) -> PacketCommandResult:
    put = command.put
    context.packet_sources = {}
    if command.sources:
        context.packet_sources = dict(zip(public_keys_in(put), command.sources, strict=True))
    return table.HANDLERS[type(put)](context, put)


def apply_packets_evict(context: ApplyContext, command: PacketsEvict) -> EvictResult:
    removed = 0
    no_longer_served: list[bytes] = []
    for public_key in command.public_keys:
        record = table.read_record(context, public_key)
        if record is None or record.admission == NOT_EVICTABLE:
            continue
        table.remove_record(context, record)
        removed += 1
        if not record.tombstone:
            no_longer_served.append(public_key)
    if no_longer_served:
        context.changed_packets.extend(no_longer_served)
        no_timestamp = 0
        append_events(context, [event_row(PacketEventKind.EVICTED, no_timestamp, *no_longer_served)])
    return EvictResult(removed)


HANDLERS: Final[dict[type, Callable[[ApplyContext, Any], PacketCommandResult]]] = {
    PacketsFrom: apply_packets_from,
    PacketsEvict: apply_packets_evict,
}
