"""The replicated state machine: the one place where commands change state.

`apply` is deterministic: what it writes depends on the state, the log index, the leader's
time stamp and the command, never on a clock, randomness or iteration order. Nodes that applied
the same index therefore hold the same logical state (`aspen.state.store.renewals`), byte for byte.

Leaders' clocks may disagree. The machine keeps the highest time it has seen and gives commands
that time or later, so state never sees time go back when leadership moves. Only `ClockRewind` lowers it
(`aspen.state.rewind`).
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from typing import Any, Final

from aspen.errors import CommandError, KeyValueStoreError, StorageError
from aspen.limits import DNS_CHANGES, PROPOSAL_REASON_CHARS
from aspen.state import settings
from aspen.state.apply import ApplyContext
from aspen.state.commands import (
    Checkpoint,
    CheckpointReport,
    CheckpointResult,
    ClockRewind,
    Rejected,
    Result,
    decode_command,
    encode_command,
    validate_command,
)
from aspen.state.kv import apply as kv
from aspen.state.level import RENEWAL_JOURNAL_LEVEL, level_in
from aspen.state.packets import eviction
from aspen.state.packets import table as packets
from aspen.state.rewind import TIME_KEY, apply_clock_rewind
from aspen.state.state_hash import Checkpoints
from aspen.state.store.environment import TableStore, Txn
from aspen.state.zones import recording

_U64: Final = struct.Struct(">Q")
_HANDLERS: Final[dict[type, Callable[[ApplyContext, Any], Result]]] = {
    **packets.HANDLERS,
    **eviction.HANDLERS,
    **kv.HANDLERS,
    **settings.HANDLERS,
    **recording.HANDLERS,
    ClockRewind: lambda context, _: apply_clock_rewind(context),
}
"""All kinds of commands but those of checkpoints, which change nothing."""


class Machine:
    """Applies commands within the caller's transaction. Used by one thread at a time."""

    checkpoint_command: Final = encode_command(Checkpoint())

    def __init__(self, store: TableStore, checkpoints: Checkpoints | None = None) -> None:
        self._store = store
        self._checkpoints = checkpoints
        self.time_ms = 0
        """The highest time that a leader has given a command."""
        self._time_stored_ms = 0
        self._dns_changed = False
        self._changed_packets: set[bytes] = set()
        self._moved = False
        self._may_defer_renewals = False

    def begin(self, txn: Txn) -> None:
        """Read the time stored in `txn`. Call it first in every transaction that applies commands."""
        value = txn.get(TIME_KEY, db=self._store.tables["machine"])
        self.time_ms = self._time_stored_ms = 0 if value is None else _U64.unpack(value)[0]
        self._moved = False
        self._may_defer_renewals = level_in(self._store, txn) >= RENEWAL_JOURNAL_LEVEL

    @staticmethod
    def refuses(data: bytes) -> str | None:
        """Why this command may not be proposed, or None. Members would reject it in any state, or halt."""
        try:
            validate_command(decode_command(data))
        except (CommandError, KeyValueStoreError, StorageError) as error:
            return str(error)[:PROPOSAL_REASON_CHARS]
        return None

    def apply(self, txn: Txn, index: int, proposed_at_ms: int, data: bytes) -> Result:
        """Apply one committed command and return its result.

        An invalid command is `Rejected` and changes nothing. Raises `StorageError` for a command of a newer
        version: other members can apply it, so this node must not skip it.
        """
        self.time_ms = max(self.time_ms, proposed_at_ms)
        try:
            command = decode_command(data)
            validate_command(command)
        except (CommandError, KeyValueStoreError) as error:
            return Rejected(f"log index {index}: {error}")
        except StorageError as error:
            raise StorageError(f"log index {index} holds {error}; start the newer version") from None
        if isinstance(command, Checkpoint):
            return CheckpointResult(index)
        if isinstance(command, CheckpointReport):
            if self._checkpoints is not None:
                self._checkpoints.reported(command)
            return CheckpointResult(command.index)
        if isinstance(command, ClockRewind):
            self.time_ms = proposed_at_ms
        context = ApplyContext(self._store, txn, index, self.time_ms)
        context.may_defer_renewals = self._may_defer_renewals
        result = _HANDLERS[type(command)](context, command)
        self._store.renewals.end_command(txn)
        self._moved |= context.dns_changed or bool(context.changed_packets)
        self._dns_changed |= context.dns_changed
        self._changed_packets.update(context.changed_packets)
        if len(self._changed_packets) > DNS_CHANGES:
            self._dns_changed, self._changed_packets = True, set()
        return result

    def checkpoint(self, index: int) -> None:
        """Hash the state: the transaction that ends with the checkpoint at `index` is committed."""
        if self._checkpoints is not None:
            self._checkpoints.take(index)

    def end(self, txn: Txn) -> bool:
        """Store the time; return whether anything changed that DNS answers depend on."""
        if self.time_ms != self._time_stored_ms:
            txn.put(TIME_KEY, _U64.pack(self.time_ms), db=self._store.tables["machine"])
        return self._moved

    def take_dns_changes(self) -> set[bytes] | None:
        """Public keys whose packets changed since the last call; None if anything else changed that DNS
        answers depend on."""
        changes = None if self._dns_changed else self._changed_packets
        self._dns_changed, self._changed_packets = False, set()
        return changes
