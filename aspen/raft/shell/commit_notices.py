"""Delays commit notices: empty appends whose only purpose is to send a follower the commit index.

The next regular append carries the commit index too, and a client that writes sequentially sends its next
write within milliseconds. If the notice is delayed briefly, that append usually replaces it. Each follower
then handles one message per write instead of two, and the nodes aren't busy with a notice when the client's
next write arrives.

There are two exceptions. A follower that has recently forwarded a request is notified immediately, because
its client is waiting for that follower to apply the entry. During a membership change, all followers are
notified immediately, because a removed member can't be reached afterwards.
"""

from __future__ import annotations

from asyncio import TimerHandle
from collections.abc import Callable, Sequence
from typing import Final

from aspen.raft.core.messages import Message, MessageType

# The leader delays a message that only announces a new commit index by this long. If an append follows in the
# meantime, the append carries the commit index and the message is saved.
RAFT_COMMIT_NOTICE_MS: Final = 5
# That delay doesn't apply to a follower that has forwarded a request within this time, because the follower's
# client is probably waiting for the commit.
RAFT_COMMIT_NOTICE_BYPASS_MS: Final = 1_000

_FORWARDED_REQUESTS: Final = (MessageType.PROP, MessageType.READ_INDEX)


class CommitNotices:
    """Filters a node's outgoing messages, holding back the latest commit notice for each follower."""

    def __init__(
        self,
        send: Callable[[Sequence[Message]], None],
        call_later: Callable[[float, Callable[[], None]], TimerHandle],
        now_s: Callable[[], float],
        is_membership_changing: Callable[[], bool],
    ) -> None:
        self._send = send
        self._call_later = call_later
        self._now_s = now_s
        self._is_membership_changing = is_membership_changing
        self._delayed: dict[int, Message] = {}
        self._timer: TimerHandle | None = None
        self._last_request_s: dict[int, float] = {}
        """The time of each follower's last forwarded request, by node ID."""

    def send_or_delay(self, messages: Sequence[Message]) -> None:
        """Send `messages`, except for commit notices that can be delayed."""
        immediate: list[Message] = []
        for message in messages:
            if message.type is MessageType.APP:
                if (
                    not message.entries
                    and not self._has_recent_request(message.to)
                    and not self._is_membership_changing()
                ):
                    self._delayed[message.to] = message
                    continue
                self._delayed.pop(message.to, None)  # This append supersedes the delayed notice.
            immediate.append(message)
        if immediate:
            self._send(immediate)
        if self._delayed and self._timer is None:
            self._timer = self._call_later(RAFT_COMMIT_NOTICE_MS / 1000, self.flush)
        elif not self._delayed:
            self.cancel()

    def on_message(self, message: Message) -> None:
        """Inspect an incoming message. A forwarded request releases the sender's delayed notice."""
        if message.type in _FORWARDED_REQUESTS:
            self._last_request_s[message.sender] = self._now_s()
            if (notice := self._delayed.pop(message.sender, None)) is not None:
                self._send([notice])

    def flush(self) -> None:
        """Send all delayed notices."""
        notices = list(self._delayed.values())
        self.cancel()
        if notices:
            self._send(notices)

    def cancel(self) -> None:
        """Drop all delayed notices."""
        self._delayed.clear()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _has_recent_request(self, node_id: int) -> bool:
        last_request_s = self._last_request_s.get(node_id)
        return (
            last_request_s is not None
            and self._now_s() - last_request_s < RAFT_COMMIT_NOTICE_BYPASS_MS / 1000
        )
