"""The replicated state machine. All commands change the state through `Machine.apply`.

`apply` is deterministic. Its writes depend only on the state, the log index, the leader's timestamp and the
command, never on a local clock, randomness or iteration order. Nodes that have applied the same index
therefore have the same logical state, byte for byte. Only their write buffering may differ (see
`aspen.state.store.renewals`).

The clocks of successive leaders may disagree. The state machine gives each command the highest timestamp seen
so far, so time never runs backwards after a leader change. Only `ClockRewind` lowers it
(`aspen.state.rewind`).
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from typing import Any, Final

from aspen.base.limits import DNS_CHANGE_RING_SIZE
from aspen.errors import CommandError, KeyValueStoreError, StorageError
from aspen.state import settings
from aspen.state.audit.apply import audit_handlers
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
from aspen.state.context import ApplyContext
from aspen.state.idempotency.apply import apply_idempotent
from aspen.state.idempotency.commands import Idempotent
from aspen.state.idempotency.conditions import Conditional, apply_conditional
from aspen.state.kv import apply as kv
from aspen.state.level import RENEWAL_JOURNAL_LEVEL, read_cluster_level
from aspen.state.packets import eviction
from aspen.state.packets import table as packets
from aspen.state.rewind import TIME_KEY, apply_clock_rewind
from aspen.state.state_hash import StateHashChecks
from aspen.state.store.environment import TableStore, Txn
from aspen.state.zones import apply_change, catalog_members

# Maximum length of the leader's reason for rejecting a command.
_PROPOSAL_REASON_CHARS: Final = 200

_U64: Final = struct.Struct(">Q")
_HANDLERS: Final[dict[type, Callable[[ApplyContext, Any], Result]]] = {
    **packets.HANDLERS,
    **eviction.HANDLERS,
    **kv.HANDLERS,
    **settings.HANDLERS,
    **apply_change.HANDLERS,
    **catalog_members.HANDLERS,
    **audit_handlers(apply_change.HANDLERS | catalog_members.HANDLERS),
    Idempotent: lambda context, command: apply_idempotent(_HANDLERS, context, command),
    Conditional: lambda context, command: apply_conditional(_HANDLERS, context, command),
    ClockRewind: lambda context, _: apply_clock_rewind(context),
}
"""The handler for each command type, except the state hash commands, which don't change the state."""


class Machine:
    """Applies commands within the caller's transaction. Only one thread may use it at a time."""

    checkpoint_command: Final = encode_command(Checkpoint())

    def __init__(self, store: TableStore, checkpoints: StateHashChecks | None = None) -> None:
        self._store = store
        self._hash_checks = checkpoints
        self.time_ms = 0
        """The highest timestamp of any command so far."""
        self._time_stored_ms = 0
        self._dns_changed = False
        """True if DNS data other than packets has changed since the last `take_dns_changes`."""
        self._changed_packets: set[bytes] = set()
        self._txn_changed_dns = False
        """True if the current transaction has changed any DNS data, including packets."""
        self._may_defer_renewals = False

    def begin(self, txn: Txn) -> None:
        """Load the stored time and feature level. Call this at the start of every transaction."""
        value = txn.get(TIME_KEY, db=self._store.tables["machine"])
        self.time_ms = self._time_stored_ms = 0 if value is None else _U64.unpack(value)[0]
        self._txn_changed_dns = False
        if not self._may_defer_renewals:  # The level never falls.
            self._may_defer_renewals = read_cluster_level(self._store, txn) >= RENEWAL_JOURNAL_LEVEL

    @staticmethod
    def refuses(data: bytes) -> str | None:
        """Return the reason why a command must not be proposed, or None if it may be.

        This detects the commands that would fail whatever the state is: invalid commands, which members
        reject, and unknown commands, which make them halt.
        """
        try:
            validate_command(decode_command(data))
        except (CommandError, KeyValueStoreError, StorageError) as error:
            return str(error)[:_PROPOSAL_REASON_CHARS]
        return None

    def apply(self, txn: Txn, index: int, proposed_at_ms: int, data: bytes) -> Result:
        """Apply one committed command and return its result.

        An invalid command changes nothing and returns `Rejected`. A command from a newer version raises
        `StorageError`, because other members can apply it and this node must not skip it.
        """
        self.time_ms = max(self.time_ms, proposed_at_ms)
        try:
            command = decode_command(data)
            validate_command(command)
        except (CommandError, KeyValueStoreError) as error:
            return Rejected(f"log index {index}: {error}")
        except StorageError as error:
            raise StorageError(f"log index {index} contains {error}; start the newer version") from None
        if isinstance(command, Checkpoint):
            return CheckpointResult(index)
        if isinstance(command, CheckpointReport):
            if self._hash_checks is not None:
                self._hash_checks.record_report(command)
            return CheckpointResult(command.index)
        if isinstance(command, ClockRewind):
            self.time_ms = proposed_at_ms
        context = ApplyContext(self._store, txn, index, self.time_ms)
        context.may_defer_renewals = self._may_defer_renewals
        result = _HANDLERS[type(command)](context, command)
        self._store.renewals.end_command(txn)
        self._txn_changed_dns |= context.dns_changed or bool(context.changed_packets)
        self._dns_changed |= context.dns_changed
        self._changed_packets.update(context.changed_packets)
        if len(self._changed_packets) > DNS_CHANGE_RING_SIZE:
            # Too many packets to track individually, so report that anything may have changed.
            self._dns_changed = True
            self._changed_packets = set()
        return result

    def checkpoint(self, index: int) -> None:
        """Start hashing the state. Call this right after committing the `Checkpoint` command at `index`."""
        if self._hash_checks is not None:
            self._hash_checks.start_hashing(index)

    def end(self, txn: Txn) -> bool:
        """Store the time, and return True if the transaction changed anything that DNS answers depend on."""
        if self.time_ms != self._time_stored_ms:
            txn.put(TIME_KEY, _U64.pack(self.time_ms), db=self._store.tables["machine"])
        return self._txn_changed_dns

    def take_dns_changes(self) -> set[bytes] | None:
        """Return the public keys whose packets have changed since the last call, and start a new set.

        Return None if anything may have changed. That is the case if DNS data other than packets has changed,
        or if there were too many packets to track.
        """
        changes = None if self._dns_changed else self._changed_packets
        self._dns_changed = False
        self._changed_packets = set()
        return changes
