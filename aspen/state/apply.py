"""What the application of a command may use."""

from __future__ import annotations

from typing import Any

from aspen.state.store.environment import TableStore, Txn


class ApplyContext:
    """Applying a command may depend on this, on the command and on the state only."""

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
        "zone_difference",
    )

    def __init__(self, store: TableStore, txn: Txn, index: int, time_ms: int) -> None:
        self.store = store
        self.txn = txn
        self.index = index
        """Log index of the command's entry."""
        self.time_ms = time_ms
        """The leader's clock when it proposed the command. Only `ClockRewind` sets it back."""
        self.dns_changed = False
        """True if anything changed that DNS answers depend on, except single packets."""
        self.changed_packets: list[bytes] = []
        """Public keys whose packets changed in a way that changes DNS answers."""
        self.may_defer_renewals = False
        """Whether renewals may go to the journal. This has no effect on the logical state."""
        self.packet_sources: dict[bytes, bytes] | None = None
        """Public key → source, while a `PacketsFrom` is applied."""
        self.last_admission = 0
        """The admission number of the last key that this command has added; 0 if it has added none."""
        self.zone_difference: Any = None
        """The `ZoneDifference` of the zone that was changed last; None if it wasn't worked out."""
