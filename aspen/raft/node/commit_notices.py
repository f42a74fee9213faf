"""Delays the messages by which a leader only tells a follower the commit index.

The next append tells it, too. A client that writes one value after the other sends the next one within
milliseconds, so followers get one message for each write instead of two, and answer one. Otherwise the leader
and its followers would handle the second message while the client waits for its next write.

A follower that has asked for something is told at once: its own client waits until it has applied a command.
So are all while a membership change is under way: a removed member can't be reached any more afterwards.
"""

from __future__ import annotations

from asyncio import TimerHandle
from collections.abc import Callable, Sequence
from typing import Final

from aspen.limits import RAFT_COMMIT_ASKED_MS, RAFT_COMMIT_NOTICE_MS
from aspen.raft.core.messages import Message, MessageType

_QUESTIONS: Final = (MessageType.PROP, MessageType.READ_INDEX)


class CommitNotices:
    """Those of one node, the last one for each follower."""

    def __init__(
        self,
        send: Callable[[Sequence[Message]], None],
        call_later: Callable[[float, Callable[[], None]], TimerHandle],
        now_s: Callable[[], float],
        is_changing: Callable[[], bool],
    ) -> None:
        """`is_changing` tells whether a membership change is under way."""
        self._send = send
        self._call_later = call_later
        self._now_s = now_s
        self._is_changing = is_changing
        self._held: dict[int, Message] = {}
        self._timer: TimerHandle | None = None
        self._asked_s: dict[int, float] = {}
        """Node id → when it last asked for something."""

    def pass_on(self, messages: Sequence[Message]) -> None:
        """Send messages, except for notices that can wait."""
        now: list[Message] = []
        for message in messages:
            if message.type is MessageType.APP:
                if not message.entries and not self._has_asked(message.to) and not self._is_changing():
                    self._held[message.to] = message
                    continue
                self._held.pop(message.to, None)  # this message has the same commit index, or a later one
            now.append(message)
        if now:
            self._send(now)
        if self._held and self._timer is None:
            self._timer = self._call_later(RAFT_COMMIT_NOTICE_MS / 1000, self.flush)
        elif not self._held:
            self.cancel()

    def received(self, message: Message) -> None:
        """A message has arrived from another member."""
        if message.type in _QUESTIONS:
            self._asked_s[message.sender] = self._now_s()
            if (notice := self._held.pop(message.sender, None)) is not None:
                self._send([notice])

    def flush(self) -> None:
        """Send what was held back."""
        held = list(self._held.values())
        self.cancel()
        if held:
            self._send(held)

    def cancel(self) -> None:
        """Drop what was held back."""
        self._held.clear()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _has_asked(self, node_id: int) -> bool:
        asked_s = self._asked_s.get(node_id)
        return asked_s is not None and self._now_s() - asked_s < RAFT_COMMIT_ASKED_MS / 1000
