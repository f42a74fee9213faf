"""Proposals that are *bound* to a term, so that a node can tell when a write was lost with its leader.

In plain Raft, any leader may append a forwarded proposal, however late it arrives. The node that forwarded it
therefore never knows that it won't be committed. Aspen binds every proposal: its `log_term` field has the
term in which it was sent, and three rules hold for it:

1. Only the leader of that term appends it. Any other node discards it, and nobody forwards it again.
2. The network delivers it at most once (see `RaftTransport.may_repeat`).
3. Terms never decrease along the committed log.

Its commands can thus be in the log only once, and only with that term. Once the proposing node has applied an
entry of a later term without having seen them, they will never be committed, and it can safely propose them
again (`PendingProposals.term_applied`). The same holds for what a deposed leader has appended itself. This
needs no table of duplicates, and costs nothing while the leader stays.

A proposal that is dropped *within* its term would still leave the node guessing. So while a leader hands over
leadership, it holds proposals, in case it remains the leader after all. If it has no room for one, it
responds with PROP_REJECTED.
"""

from __future__ import annotations

from typing import Final

from aspen.raft.core.log import entries_bytes
from aspen.raft.core.messages import EntryKind, Message, MessageType
from aspen.raft.core.ports import REQUEST_ID_BYTES

# While a leader hands over leadership, it holds forwarded proposals up to this total size.
RAFT_HELD_BYTES: Final = 64 * 1_048_576


def rejection_of(proposal: Message) -> Message:
    """Return the response to a proposal that the leader of its term will never append."""
    commands = [entry for entry in proposal.entries if entry.kind is EntryKind.NORMAL]
    return Message(
        MessageType.PROP_REJECTED,
        to=proposal.sender,
        sender=proposal.to,
        term=proposal.log_term,
        context=b"".join(entry.data[:REQUEST_ID_BYTES] for entry in commands),
    )


def rejected_request_ids(rejection: Message) -> list[bytes]:
    ids = rejection.context
    return [ids[start : start + REQUEST_ID_BYTES] for start in range(0, len(ids), REQUEST_ID_BYTES)]


class HeldProposals:
    """The proposals that reach a leader while it hands over leadership."""

    def __init__(self) -> None:
        self.messages: list[Message] = []
        self._size_bytes = 0

    def add(self, proposal: Message) -> bool:
        """Hold a proposal. Return False if there is no room for it."""
        size_bytes = self._size_bytes + entries_bytes(proposal.entries)
        if size_bytes > RAFT_HELD_BYTES:
            return False
        self.messages.append(proposal)
        self._size_bytes = size_bytes
        return True

    def take_all(self) -> list[Message]:
        messages = self.messages
        self.messages = []
        self._size_bytes = 0
        return messages
