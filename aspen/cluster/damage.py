"""Owns the state "damaged" of this node's replica, and decides what the node may still do with its data.

A replica is damaged if it fails the store's own scan (`aspen.state.store.integrity`), or if a majority of the
members agree on another hash (`aspen.cluster.divergence`). Both verdicts are kept in the store's folder, so
they survive a restart and end when the store is replaced.

A damaged node is *quarantined* from the moment of the verdict, even if it is the only node. It answers
SERVFAIL and 503, and it signs, proposes and transfers nothing. It still votes, and stores and applies
entries. The quarantine ends when `aspen.node.repair` refills the node from an intact member, when a backup is
restored, or when an operator accepts the data as it is.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Final

import structlog

from aspen.state.store.environment import DAMAGED_FOLDER, Store

log = structlog.get_logger("aspen.check")

OUTVOTED_FILE: Final = "diverged"
UNVERIFIED_FILE: Final = "unverified"
"""Exists in the data directory from a verdict until all signatures have been verified."""

_RESTORE: Final = "start or upgrade any other members, or restore a backup with `aspen cluster restore`"


class ReplicaDamage:
    def __init__(self, store: Store) -> None:
        self._store = store
        self.is_outvoted = store.keep_when_replaced = self._marker.exists()
        self.has_witness = False
        """Whether another member is known to be intact (`aspen.cluster.repair`)."""
        self.blocks_writes = False
        """Whether a command has failed on the damaged data, so that no later one can be applied."""
        self.on_verdict: Callable[[], None] = lambda: None
        """Called as soon as the replica is found to be damaged, on any thread."""
        store.integrity.on_damage = lambda: self.on_verdict()

    @property
    def _marker(self) -> Path:
        return self._store.path / OUTVOTED_FILE

    @property
    def is_damaged(self) -> bool:
        return self.is_outvoted or self._store.integrity.damage is not None

    @property
    def is_empty(self) -> bool:
        """Whether none of the data could be saved, so that there is nothing to go on with."""
        found = self._store.integrity.damage
        return found is not None and found.is_empty

    @property
    def finding(self) -> str:
        found = self._store.integrity.damage
        return "the node's data has diverged from the majority" if found is None else found.reason

    def describe(self) -> str:
        """Say what is damaged, and what happens next or what the operator can do."""
        return f"{self.finding}. {self._outlook()}"

    def _outlook(self) -> str:
        found = self._store.integrity.damage
        if self.has_witness:
            return "The node is fetching a good copy from another member"
        advice = f"The node has stopped serving, and no good copy is known: {_RESTORE}"
        if self.is_empty:
            return f"{advice}. The node has no data, and has kept its previous store in {DAMAGED_FOLDER}"
        if found is not None and not found.is_readable:
            return f"{advice}. A restart saves the rows that can still be read"
        advice = f"{advice}. To save the data as it is, run `aspen cluster backup --allow-damaged`"
        if self.blocks_writes:
            return f"The damage blocks all writes. {advice}"
        return f"{advice}, and to serve it again, `aspen cluster accept-damage`"

    def set_outvoted(self, is_outvoted: bool) -> None:
        self.is_outvoted = self._store.keep_when_replaced = is_outvoted
        try:
            if is_outvoted:
                self.on_verdict()
                self._marker.touch(mode=0o600)
            else:
                self._marker.unlink(missing_ok=True)
        except OSError as error:  # After a restart, the next check will restore the verdict.
            log.warning("divergence_not_stored", path=str(self._marker), error=error.strerror)
