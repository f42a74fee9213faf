"""The invariants that must hold after every event, checked incrementally.

The checker has a global view: every past leader, every entry ever written, and the committed log. With that
view, each safety property in figure 3 of the Raft paper only requires checking the latest change:

- *Election safety*: each term has at most one leader, and a node votes at most once per term.
- *Log matching*: (index, term) identifies one entry and its predecessor, so it is enough to compare each
  written entry with the first one seen for that pair.
- *Leader completeness*: a new leader has the last committed entry, and by log matching all earlier ones.
- *State machine safety*: the entry committed or applied at an index never changes.

Further invariants are specific to this implementation. Nodes acknowledge only durable state, a commit needs a
quorum of disks, configuration changes happen one at a time, limits are respected, and a restart loses
nothing.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter
from typing import TYPE_CHECKING, Final

from aspen.raft.core.log import LogCompacted, LogUnavailable
from aspen.raft.core.messages import ConfState, Entry, EntryKind, Message, MessageType, SnapshotMetadata
from aspen.raft.core.rawnode import Role
from aspen.raft.core.roster import NO_CLUSTER, Roster
from tests.support.sim.kernel import Violation
from tests.support.sim.machine import request_id_of

if TYPE_CHECKING:
    from tests.support.sim.node import Node

PROMISES: Final = frozenset({MessageType.VOTE_RESP, MessageType.APP_RESP})
"""Message types that may be sent only after the state that they report is durable."""

_NO_ENTRY: Final = Entry()


class Invariants:
    """The global record of a run, and the checks against it."""

    def __init__(self, founders: int) -> None:
        self.leaders: dict[int, int] = {}
        """Term → who led in it."""
        self.committed: list[Entry] = [_NO_ENTRY]
        """By index; the first stands for the beginning of the log."""
        self._commit_terms: list[int] = [0]
        """By index: the term of the leader that committed it."""
        self.confs: list[tuple[int, ConfState]] = []
        """(index, configuration from there on), as applied first."""
        self.rosters: dict[int, Roster] = {}
        """By index, as applied first, where members have keys."""
        self.founded = founders
        """Up to this index, entries say one by one who the founders are: the first of them knows at once."""
        self.refused: set[int] = set()
        """The request IDs of writes that were reported to clients as definitely failed."""
        self.request_index: dict[int, int] = {}
        """Request id → where it was committed."""
        self.decisions: set[int] = set()
        """The request IDs of the commands that a node proposed because it led."""
        self.times_proposed: Counter[int] = Counter()
        """By request ID."""
        self._last_leader: Node | None = None
        self._entries: dict[tuple[int, int], tuple[Entry, int | None]] = {}
        """(index, term) → the entry and the term of the one before it."""
        self._states: list[tuple[int, int]] = [(0, 0)]
        """Hash of the state after each applied index."""
        self._votes: dict[tuple[int, int], int] = {}
        """(node, term) → whom it promised its vote."""

    # --- elections ----------------------------------------------------------------------------

    def term_moved(self, node: Node) -> None:
        raft = node.raft
        if raft.term < node.seen_term:
            raise Violation("terms never go back", f"node {node.node_id}: {node.seen_term} to {raft.term}")
        if raft.term == node.seen_term and node.seen_vote:
            detail = f"node {node.node_id} votes for {node.seen_vote}, then {raft.vote} in term {raft.term}"
            raise Violation("one vote a term", detail)
        node.seen_term = raft.term
        node.seen_vote = raft.vote

    def elected(self, node: Node) -> None:
        raft = node.raft
        term = node.led_term = raft.term
        other = self.leaders.setdefault(term, node.node_id)
        if other != node.node_id:
            raise Violation("one leader a term", f"nodes {other} and {node.node_id} both lead in term {term}")
        if node.incarnation != node.leading_incarnation.setdefault(term, node.incarnation):
            detail = f"node {node.node_id} leads in term {term} before and after a restart"
            raise Violation("one leader a term", detail)
        inherited = raft.log.slice(raft.log.applied + 1, raft.log.last_index + 1, 1 << 40)
        node.inherited_bytes = sum([len(entry.data) for entry in inherited])
        self._check_election(node)
        # It may have been elected without the knowledge of nodes that have since moved on.
        last = len(self.committed) - 1
        while last > self.founded and self._commit_terms[last] >= term:
            last -= 1
        if not self._has_committed(node, last):
            detail = f"node {node.node_id} in term {term} lacks entry {last} of {self.committed[last].term}"
            raise Violation("leader completeness", detail)
        if self._last_leader is None or self._last_leader.led_term < term:
            self._last_leader = node

    def _check_election(self, node: Node) -> None:
        raft = node.raft
        own = node.disk.hard_state
        configuration = raft.configuration
        for voters in (configuration.voters, configuration.voters_outgoing):
            votes = {voter for voter in voters if self._votes.get((voter, raft.term)) == node.node_id}
            if own.term == raft.term and own.vote == node.node_id:
                votes |= voters & {node.node_id}
            if voters and 2 * len(votes) <= len(voters):
                detail = f"node {node.node_id} leads term {raft.term} by {sorted(votes)} of {sorted(voters)}"
                raise Violation("a leader has the votes of a quorum", detail)

    def _has_committed(self, node: Node, index: int) -> bool:
        log = node.raft.log
        if index < log.first_index - 1:
            return True  # compacted: it was applied, which is checked elsewhere
        return log.matches(index, self.committed[index].term)

    # --- the log ------------------------------------------------------------------------------

    def proposed(self, entries: tuple[Entry, ...]) -> None:
        """Check the entries that a node appends or forwards for its own requests."""
        for entry in entries:
            if entry.kind is EntryKind.NORMAL and (request_id := request_id_of(entry.data)):
                self.times_proposed[request_id] += 1
                if self.times_proposed[request_id] > 1 and request_id in self.decisions:
                    raise Violation("a leader's own command is never repeated", f"request {request_id}")

    def appended(self, node: Node, entries: tuple[Entry, ...]) -> None:
        """Check the entries that `node` writes to its disk."""
        known = self._entries
        first = entries[0]
        try:
            before: int | None = node.raft.log.term(first.index - 1)
        except LogCompacted, LogUnavailable:
            before = None
        index = first.index
        for entry in entries:
            if entry.index != index:
                detail = f"node {node.node_id} writes {entry.index} where {index} is due"
                raise Violation("log matching", detail)
            index += 1
            found = known.get((entry.index, entry.term))
            if found is None:
                known[entry.index, entry.term] = (entry, before)
            elif found[0] is not entry or found[1] != before:
                self._compare(node, entry, before, found)
            before = entry.term
            if entry.kind is not EntryKind.NORMAL:
                self._conf_change_appended(node, entry)

    def _compare(self, node: Node, entry: Entry, before: int | None, found: tuple[Entry, int | None]) -> None:
        known, known_before = found
        if entry != known:
            detail = f"entry {entry.index} of term {entry.term} at node {node.node_id} differs"
            raise Violation("log matching", detail)
        if None not in (before, known_before) and before != known_before:
            detail = f"node {node.node_id} has term {before} before {entry}, others have {known_before}"
            raise Violation("log matching", detail)

    def _conf_change_appended(self, node: Node, entry: Entry) -> None:
        """Check that a leader accepts no configuration change while another is uncommitted."""
        raft = node.raft
        if raft.role is not Role.LEADER or entry.term != raft.term:
            return
        low = max(len(self.committed), raft.log.first_index)
        for other in raft.log.slice(low, entry.index, 1 << 40):
            if other.kind is not EntryKind.NORMAL:
                detail = f"node {node.node_id} appends {entry.index}, {other.index} is not committed"
                raise Violation("one configuration change at a time", detail)

    def restarted(self, node: Node) -> None:
        """Check that the state on `node`'s disk is consistent with its past."""
        disk = node.disk
        hard_state = disk.hard_state
        if hard_state.term < node.durable_term or hard_state.commit < node.durable_commit:
            raise Violation("a restart forgets nothing", f"node {node.node_id} comes back with {hard_state}")
        if disk.applied < node.durable_applied:
            raise Violation("a restart forgets nothing", f"node {node.node_id} applied {disk.applied}")
        before: int | None = disk.before[1] if disk.before[0] else 0
        for index, entry in enumerate(disk.log, disk.before[0] + 1):
            found = self._entries.get((entry.index, entry.term))
            if found is None or entry.index != index:
                raise Violation("log matching", f"node {node.node_id} comes back with {entry} at {index}")
            if found[0] is not entry or found[1] != before:
                self._compare(node, entry, before, found)
            before = entry.term
        if self._states[disk.applied] != disk.machine.state_hash:
            raise Violation("equal states", f"node {node.node_id} comes back with a different state")

    # --- committing ---------------------------------------------------------------------------

    def commit_moved(self, node: Node) -> None:
        raft = node.raft
        log = raft.log
        new = log.committed
        old = node.seen_commit
        if len(raft.progress) == 1:
            # A single member commits entries before its disk has written them, and applies them afterwards.
            new = max(old, min(new, node.disk.last_index()))
        if new < old:
            raise Violation("commits never go back", f"node {node.node_id}: from {old} to {new}")
        node.seen_commit = new
        committed = self.committed
        known = len(committed) - 1
        first = log.first_index
        for index in range(max(old + 1, first - 1), min(new, known) + 1):
            if log.term(index) != committed[index].term:
                detail = (
                    f"node {node.node_id} commits {index} of term {log.term(index)}, not {committed[index]}"
                )
                raise Violation("committed entries are immutable", detail)
        if new > known:
            self._committed_first(node, known + 1, new)

    def _committed_first(self, node: Node, low: int, high: int) -> None:
        """Check [low, high], which `node` is the first to commit."""
        raft = node.raft
        if high > self.founded:
            self._check_quorum(node, high)
            is_leaders = raft.role is Role.LEADER and raft.log.term(high) == raft.term
            if not is_leaders and len(raft.progress) > 1:  # a lone member may have stepped down meanwhile
                detail = f"node {node.node_id} ({raft.role.name} of term {raft.term}) commits {high} first"
                raise Violation("a leader commits entries of its own term", detail)
        for entry in raft.log.slice(low, high + 1, 1 << 40):
            self.committed.append(entry)
            self._commit_terms.append(raft.term)
            if entry.kind is EntryKind.NORMAL and (request_id := request_id_of(entry.data)):
                self._request_committed(request_id, entry.index)
        leader = self._last_leader
        is_later = leader is not None and leader.up and leader.led_term > raft.term
        if is_later and not self._has_committed(leader, high):
            detail = f"node {leader.node_id} of term {leader.led_term} lacks {high}, committed in {raft.term}"
            raise Violation("leader completeness", detail)

    def _request_committed(self, request_id: int, index: int) -> None:
        other = self.request_index.setdefault(request_id, index)
        if other != index:
            raise Violation("a write happens once", f"request {request_id} at {other} and at {index}")
        if request_id in self.refused:
            raise Violation("a refused write never happens", f"request {request_id} is committed at {index}")

    def _check_quorum(self, node: Node, index: int) -> None:
        raft = node.raft
        term = raft.log.term(index)
        configuration = raft.configuration
        for voters in (configuration.voters, configuration.voters_outgoing):
            holders = [voter for voter in voters if node.world.has_durably(voter, index, term)]
            if voters and len(holders) <= len(voters) // 2:
                detail = f"only {sorted(holders)} of {sorted(voters)} have entry {index} of term {term}"
                raise Violation("a commit is on a quorum of disks", detail)

    def acknowledged(self, request_id: int) -> None:
        """Check a write that was acknowledged to a client."""
        if request_id not in self.request_index:
            raise Violation("only committed writes are acknowledged", f"request {request_id}")

    def write_refused(self, request_id: int) -> None:
        """Check a write that was reported to a client as definitely failed."""
        self.refused.add(request_id)
        if request_id in self.request_index:
            raise Violation("a refused write never happens", f"request {request_id} was committed")

    # --- applying -----------------------------------------------------------------------------

    def applied(self, node: Node, entry: Entry) -> None:
        """`node` has just applied `entry`."""
        index = entry.index
        if index != node.applied_seen + 1:
            detail = f"node {node.node_id}: {index} after {node.applied_seen}"
            raise Violation("entries are applied in order", detail)
        node.applied_seen = index
        if index >= len(self.committed):
            self.commit_moved(node)
        if index >= len(self.committed) or self.committed[index] != entry:
            detail = f"node {node.node_id} applies {entry} at {index}"
            raise Violation("only committed entries are applied", detail)
        if index > node.disk.last_index():
            detail = f"node {node.node_id} applies {index}"
            raise Violation("an entry is on disk before it is applied", detail)
        if index <= node.disk.applied:
            node.world.count("entries skipped")
            index = node.disk.applied
        state = node.disk.machine.state_hash
        if index == len(self._states):
            self._states.append(state)
        elif self._states[index] != state:
            raise Violation("equal states", f"at index {index} node {node.node_id} has a different state")

    def refilling(self, node: Node, metadata: SnapshotMetadata) -> None:
        """`node` is about to replace its state by a snapshot, and to keep its log."""
        detail = f"node {node.node_id} has applied {node.disk.applied}, and installs {metadata}"
        if metadata.index < node.disk.applied:
            raise Violation("a refill doesn't set the state back", detail)
        if not node.world.has_durably(node.node_id, metadata.index, metadata.term):
            raise Violation("the log leads up to a refill", detail)
        node.world.count("refills")
        if node.disk.last_index() > metadata.index:
            node.world.count("refills that keep entries")

    def installed(self, node: Node, metadata: SnapshotMetadata) -> None:
        """`node` has just replaced its state by a snapshot."""
        node.applied_seen = metadata.index
        if metadata.index >= len(self.committed) or self.committed[metadata.index].term != metadata.term:
            raise Violation("only committed entries are applied", f"node {node.node_id} installs {metadata}")
        if self._states[metadata.index] != node.disk.machine.state_hash:
            detail = f"node {node.node_id} installed a different state at {metadata.index}"
            raise Violation("equal states", detail)

    def restored(self, node: Node, metadata: SnapshotMetadata) -> None:
        """`node` has just accepted a snapshot, and will install it."""
        expected = self.conf_at(metadata.index)
        for found in (metadata.conf_state, node.raft.configuration.conf_state()):
            if found != expected:
                detail = f"node {node.node_id} has {found} from index {metadata.index} on, not {expected}"
                raise Violation("a snapshot brings its configuration", detail)

    # --- the configuration --------------------------------------------------------------------

    def conf_at(self, index: int) -> ConfState:
        position = bisect_right(self.confs, index, key=lambda item: item[0])
        return self.confs[position - 1][1] if position else ConfState()

    def conf_applied(self, node: Node, index: int, conf_state: ConfState) -> None:
        """`node` switches to the configuration that results from the entry at `index`."""
        if index < self.founded:
            return
        if not self.confs or index > self.confs[-1][0]:
            self.confs.append((index, conf_state))
            node.world.configuration_changed(conf_state)
        elif self.conf_at(index) != conf_state:
            detail = f"from index {index} on node {node.node_id} has {conf_state}, not {self.conf_at(index)}"
            raise Violation("equal configurations", detail)
        raft = node.raft
        if raft.role is Role.LEADER and node.node_id not in raft.configuration.all_voters:
            raise Violation("a removed leader steps down", f"node {node.node_id} leads in term {raft.term}")

    def roster_applied(self, node: Node, index: int, roster: Roster) -> None:
        """Check that the roster has every member's key and lists the removed members."""
        conf = roster.conf_state
        members = {*conf.voters, *conf.learners, *conf.voters_outgoing, *conf.learners_next}
        former = {each.node_id for at, past in self.rosters.items() if at < index for each in past.members}
        first = self.rosters.setdefault(index, roster)
        if index < self.founded:
            return
        if roster != first:
            raise Violation("equal configurations", f"at {index} node {node.node_id} has {roster}")
        if (
            {each.node_id for each in roster.members} != members
            or any(roster.by_endpoint(each.endpoint_id) != each for each in roster.members)
            or {each.node_id for each in roster.removed} - members != former - members
            or any(roster.has_removed(each.endpoint_id) for each in roster.members)
            or roster.cluster_id == NO_CLUSTER
        ):
            raise Violation("the roster names members and former ones", f"at {index}: {roster}")

    # --- messages and limits ------------------------------------------------------------------

    def promised(self, node: Node, message: Message) -> None:
        """Check a message in which `node` vouches for durable state."""
        if message.reject:
            return
        durable = node.disk.hard_state
        if durable.term < message.term:
            detail = f"node {node.node_id} answers in term {message.term}, on its disk is {durable.term}"
            raise Violation("no response precedes its persist", detail)
        if message.type is MessageType.VOTE_RESP:
            if durable.term == message.term and durable.vote != message.to:
                detail = f"node {node.node_id} votes for {message.to}, on its disk is {durable}"
                raise Violation("no response precedes its persist", detail)
            voted = self._votes.setdefault((node.node_id, message.term), message.to)
            if voted != message.to:
                detail = f"node {node.node_id} votes for {voted} and {message.to} in term {message.term}"
                raise Violation("one vote a term", detail)
        elif message.index > node.disk.last_index() and node.disk.last_term() <= message.term:
            # It is harmless if a later leader overwrote the entry before it reached the disk. That leader
            # lacks the entry, so it can no longer be committed.
            detail = (
                f"node {node.node_id} confirms {message.index}, its disk ends at {node.disk.last_index()}"
            )
            raise Violation("no response precedes its persist", detail)

    def limits(self, node: Node) -> None:
        """Check that a leader respects its windows and the limit on uncommitted entries."""
        profile = node.world.profile
        raft = node.raft
        for node_id, progress in raft.progress.items():
            if len(progress.inflights) > profile.max_inflight_messages:
                raise Violation("windows hold", f"{len(progress.inflights)} messages to {node_id}")
            if not progress.match < progress.next:
                raise Violation("match < next", f"{progress.match}, {progress.next} for {node_id}")

    def uncommitted(self, node: Node) -> None:
        """Check the uncommitted size after the leader `node` has accepted a proposal."""
        raft = node.raft
        low = max(len(self.committed), raft.log.first_index)
        entries = raft.log.slice(low, raft.log.last_index + 1, 1 << 40)
        sizes = [len(entry.data) for entry in entries if entry.term == raft.term]
        taken = sum(sizes[-node.batch_size :])
        before = sum(sizes[: -node.batch_size])
        # Uncommitted entries that the leader inherited are subtracted from its count as they are applied.
        # When the count is zero, it accepts a proposal of any size.
        uncounted = node.inherited_bytes
        limit = node.world.profile.max_uncommitted_bytes + uncounted
        if taken and before > uncounted and before + taken > limit:
            raise Violation("the uncommitted limit holds", f"node {node.node_id}: {before} and {taken} bytes")
