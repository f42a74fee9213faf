"""A human-readable trace of a run: one line per event, with messages in Raft transcript notation."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from aspen.raft.core.messages import Entry, EntryKind, Message, MessageType, decode_conf_change
from tests.support.sim.machine import request_id_of

if TYPE_CHECKING:
    from tests.support.sim.node import Node


class TraceLog:
    """The log of one node's driver, as lines of the trace."""

    def __init__(self, node: Node) -> None:
        self._node = node

    def info(self, event: str, **values: Any) -> None:
        told = " ".join(f"{name}={value}" for name, value in values.items())
        self._node.world.trace("{}: {} {}", self._node.node_id, event, told)

    debug = warning = error = info


def _entry(entry: Entry) -> str:
    if entry.kind is not EntryKind.NORMAL:
        change = decode_conf_change(entry)
        what = " ".join(f"{single.type.name}:{single.node_id}" for single in change.changes) or "LEAVE_JOINT"
    else:
        what = f"#{request_id_of(entry.data)}" if entry.data else "-"
    return f"{entry.term}/{entry.index} {what}"


def describe_message(message: Message) -> str:
    parts = [f"{message.sender}->{message.to} {message.type.name} term {message.term}"]
    if message.log_term or message.index:
        parts.append(f"log {message.log_term}/{message.index}")
    if message.commit:
        parts.append(f"commit {message.commit}")
    if message.reject:
        parts.append(f"REJECT hint {message.reject_hint}")
    if message.type in (MessageType.HEARTBEAT, MessageType.HEARTBEAT_RESP):
        parts.append(f"round {int.from_bytes(message.context, 'big')}")
    elif message.context:
        parts.append(f"context {message.context.hex()}")
    if message.entries:
        parts.append(f"[{', '.join(_entry(entry) for entry in message.entries)}]")
    if message.snapshot is not None:
        metadata = message.snapshot.metadata
        parts.append(f"snapshot {metadata.term}/{metadata.index} {metadata.conf_state}")
    return " ".join(parts)
