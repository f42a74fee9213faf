"""How a member reacts when it learns that another member was force-recovered into a new cluster.

A recovered node claims that all other former members were removed. No quorum has decided that, and the
recovery may have been a mistake, so the claim carries less weight than a real removal:

- A member ignores the claim if it has had contact with a leader since it started. That contact shows that its
  cluster had a quorum, so the cluster may just be electing a new leader.
- Any other member counts as removed only while it isn't connected to a majority of the voters. It keeps
  running and keeps its data, so the original cluster resumes if a majority returns.
"""

from __future__ import annotations

from collections.abc import Collection

import structlog

from aspen.base.z32 import encode_key
from aspen.raft.core.driver import Driver
from aspen.raft.core.roster import Roster

log = structlog.get_logger("aspen.raft")


class RecoveryClaim:
    """Tracks whether this node accepts a recovered node's claim that it was removed."""

    def __init__(self) -> None:
        self.is_accepted = False
        """True if the claim is the only reason why this node may count as removed."""
        self._is_received = False
        self._is_ignored = False

    def receive(self, driver: Driver, claimant: bytes, connected_keys: Collection[bytes]) -> None:
        """Handle a claim from the node whose key is `claimant`."""
        if not self._is_received:
            self._is_received = True
            self._is_ignored = driver.last_contact_ms is not None
            log.warning(
                "member_recovered_elsewhere", endpoint_id=encode_key(claimant), ignored=self._is_ignored
            )
        if self._is_ignored or driver.removal.removed or has_majority(driver.roster, connected_keys):
            return
        self.is_accepted = True
        driver.removal.reported()

    def on_connections_changed(self, driver: Driver, connected_keys: Collection[bytes]) -> None:
        if self.is_accepted and has_majority(driver.roster, connected_keys):
            self.is_accepted = False
            driver.removal.heard_leader()  # A connected majority refutes the claim, just as a leader would.


def has_majority(roster: Roster, keys: Collection[bytes]) -> bool:
    """Return True if the members with these keys can elect a leader, even in a joint configuration."""
    node_ids = {member.node_id for key in keys if (member := roster.by_endpoint(key)) is not None}
    conf_state = roster.conf_state
    voter_sets = [voters for voters in (conf_state.voters, conf_state.voters_outgoing) if voters]
    return all(2 * len(node_ids.intersection(voters)) > len(voters) for voters in voter_sets)
