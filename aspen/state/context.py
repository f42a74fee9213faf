"""The context that the state machine passes to each command handler."""

from __future__ import annotations

from typing import Any

from aspen.state.store.environment import TableStore, Txn


class ApplyContext:
    """The inputs and side outputs of applying one command.

    To stay deterministic, a handler may depend only on this context, the command and the stored state.
    """

    __slots__ = (
        "changed_packets",
        "dns_changed",
        "index",
        "last_admission",
        "may_defer_renewals",
        "packet_sources",
        "store",
        "time_ms",
        "txn",
        "zone_changes",
        "zone_difference",
    )

    def __init__(self, store: TableStore, txn: Txn, index: int, time_ms: int) -> None:
        self.store = store
        self.txn = txn
        self.index = index
        """The log index of the command's entry."""
        self.time_ms = time_ms
        """The leader's time when it proposed the command. It never decreases, except by `ClockRewind`."""
        self.dns_changed = False
        """True if the command changed data that DNS answers depend on, other than individual packets."""
        self.changed_packets: list[bytes] = []
        """The public keys whose packets changed in a way that affects DNS answers."""
        self.may_defer_renewals = False
        """True if republished packets may be buffered instead of written (`aspen.state.store.renewals`)."""
        self.packet_sources: dict[bytes, bytes] | None = None
        """Maps each public key to an opaque tag for its sender. None outside a `PacketsFrom` command."""
        self.last_admission = 0
        """The last row number that this command added to the admission list, or 0 if it added no row.

        The list records the order in which pkarr keys were added (`aspen.state.packets.admissions`).
        """
        self.zone_difference: Any = None
        """The `ZoneDifference` of the most recently changed zone, or None if it wasn't computed."""
        self.zone_changes: Any = None
        """The list of `AppliedChange` that the audit log collects, or None if the command isn't audited."""
