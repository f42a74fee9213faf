"""What a member does when it learns that another member was recovered into a new cluster.

A recovered node tells all former members that they were removed. No majority has decided that, and the
recovery may have been a mistake, so the claim is weaker than a removal:

- A process that had a leader before it heard the claim ignores it: its majority was alive, and may only be
  between two leaders.
- Any other process counts as removed only while it is not connected to a majority of the voters. It keeps
  running and keeps its data, so the cluster resumes when a majority returns.
"""

from __future__ import annotations

from collections.abc import Collection

import structlog

from aspen.base.z32 import encode_key
from aspen.raft.core.driver import Driver
from aspen.raft.core.roster import Roster

log = structlog.get_logger("aspen.raft")


class RecoveryClaim:
    def __init__(self) -> None:
        self.is_believed = False
        """Whether the claim is the only reason for which this node may count as removed."""
        self._is_heard = False
        self._is_ignored = False

    def heard(self, driver: Driver, claimant: bytes, connected: Collection[bytes]) -> None:
        """The node with the key `claimant` has made the claim. `connected` are the keys of live members."""
        if not self._is_heard:
            self._is_heard = True
            self._is_ignored = driver.last_contact_ms is not None
            log.warning(
                "member_recovered_elsewhere", endpoint_id=encode_key(claimant), ignored=self._is_ignored
            )
        if self._is_ignored or driver.removal.removed or has_majority(driver.roster, connected):
            return
        self.is_believed = True
        driver.removal.reported()

    def connections_changed(self, driver: Driver, connected: Collection[bytes]) -> None:
        if self.is_believed and has_majority(driver.roster, connected):
            self.is_believed = False
            driver.removal.heard_leader()  # like a leader, a majority contradicts the report


def has_majority(roster: Roster, keys: Collection[bytes]) -> bool:
    """Whether the members with these keys can elect a leader. A joint configuration needs both majorities."""
    present = {member.node_id for key in keys if (member := roster.by_endpoint(key)) is not None}
    groups = [group for group in (roster.conf_state.voters, roster.conf_state.voters_outgoing) if group]
    return all(2 * len(present.intersection(group)) > len(group) for group in groups)
