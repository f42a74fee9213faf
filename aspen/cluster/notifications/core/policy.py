"""Decides when a destination gets a message, and about which problems.

There is no queue of messages. Each destination has a `Record` of the problems that it has been told about,
and a message is the difference between that record and the present. The record changes only after a delivery.
A retry is therefore never out of date, and a new leader that has the record repeats nothing.

A delivery can fail although the message arrives. If some recipients have got it, it counts as delivered. If
that is unknown, the same message is repeated a few times and then counts as delivered, so that the end of its
problems is still reported. Only a message that has certainly reached nobody is retried without end.

A change counts once the observer itself has seen it last for a minute. That also applies to the end of a
problem, because a member that has just restarted or become the leader needs time to find its problems again.

A fault that gets worse changes its code. The new problem then replaces the old one, which isn't resolved.
"""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from typing import Final, Literal

import msgspec

from aspen.base import limits
from aspen.cluster.health.codes import EARLIER_STAGES
from aspen.operations.problems import ClusterProblem, ProblemSubject

# How long a problem must have lasted, or have been gone, before a message says so.
NOTIFICATION_LASTING_MS: Final = 60_000

# How long a change waits for later ones, so that they share a message.
NOTIFICATION_GROUP_MS: Final = 20_000

# The shortest time between two messages to a destination.
NOTIFICATION_INTERVAL_MS: Final = 60_000

# The wait after a failed delivery. It doubles up to the maximum.
NOTIFICATION_RETRY_MS: Final = 10_000
NOTIFICATION_RETRY_MAX_MS: Final = 300_000

# This many of the problems that are remembered for a destination keep their summary. Together with the
# others, they must fit into one setting.
NOTIFICATION_REMEMBERED_SUMMARIES: Final = 50


Reach = Literal["nobody", "some", "unknown"]
"""Who has got a message whose delivery failed."""


@dataclass(frozen=True)
class Failure:
    reason: str
    reach: Reach = "nobody"


class Announced(msgspec.Struct, frozen=True, array_like=True):
    """A problem that a destination has been told about. This is a replicated format."""

    node_ids: tuple[int, ...]
    summary: str
    """Empty if the record had no room for it."""


class Record(msgspec.Struct, frozen=True):
    """What a destination knows. This is a replicated format."""

    announced: dict[bytes, Announced] = {}
    failure: str | None = None
    """Why the last delivery failed."""
    may_have_arrived: bool = False
    """True if that message may have reached somebody."""

    def with_failure(self, failure: Failure | None) -> Record:
        if failure is None:
            return Record(self.announced)
        return Record(self.announced, failure.reason, failure.reach != "nobody")


@dataclass(frozen=True)
class Update:
    """The content of one message."""

    began: list[ClusterProblem]
    ended: list[Announced]
    record: Record
    """The destination's record once the message has been delivered."""


class Schedule:
    """One observer's timers for one destination. All times are monotonic."""

    def __init__(self, now_ms: int) -> None:
        self._started_ms = now_ms
        self._due_ms: dict[tuple[bytes, bool], int] = {}
        """When each change will have lasted long enough, by the problem's key and whether it is present."""
        self._next_message_ms = now_ms
        self._retry_ms: int = NOTIFICATION_RETRY_MS
        self._doubtful: list[Update] = []
        """The message to repeat, once for each of its attempts whose outcome is unknown."""

    def observe(
        self, record: Record, problems: Iterable[ClusterProblem], silent: Collection[int], now_ms: int
    ) -> Update | None:
        """Take the current problems, worst first, and return the message to send now, if any.

        `silent` has the members that didn't report. Their problems are unknown, rather than over.
        """
        present = {_key(problem.code, problem.subject): problem for problem in problems}
        worsened = _earlier_stages(present.values())
        changes = [(key, True) for key in _unannounced(record, present)]
        changes += [
            (key, False)
            for key, announced in record.announced.items()
            if key not in present and key not in worsened and not _is_unknown(announced, silent)
        ]
        lasted_at_ms = now_ms + NOTIFICATION_LASTING_MS
        self._due_ms = {change: self._due_ms.get(change, lasted_at_ms) for change in changes}
        if self._doubtful and now_ms >= self._next_message_ms:
            return self._doubtful[0]
        if not self._is_time(record, now_ms):
            return None
        due = [key for (key, _), due_ms in self._due_ms.items() if due_ms <= now_ms]
        began = [present[key] for key in due if key in present]
        replaced = _earlier_stages(began) - present.keys()
        return _update(record, began, [key for key in due if key not in present], replaced)

    def _is_time(self, record: Record, now_ms: int) -> bool:
        if now_ms < self._next_message_ms:
            return False
        if not self._due_ms:
            # Only a message can show that a failing destination works again.
            is_cut_off = record.failure is not None and not record.may_have_arrived
            return is_cut_off and now_ms >= self._started_ms + NOTIFICATION_LASTING_MS
        group_ends_ms = min(self._due_ms.values()) + NOTIFICATION_GROUP_MS
        return all(due_ms <= now_ms for due_ms in self._due_ms.values() if due_ms <= group_ends_ms)

    def conclude(self, record: Record, update: Update, failure: Failure | None, now_ms: int) -> Record:
        """Take the result of an attempt to deliver `update`, and return the destination's next record."""
        if failure is not None and failure.reach == "nobody":
            self._next_message_ms = now_ms + self._retry_ms
            self._retry_ms = min(2 * self._retry_ms, NOTIFICATION_RETRY_MAX_MS)
            return record.with_failure(failure)
        self._next_message_ms = now_ms + NOTIFICATION_INTERVAL_MS
        self._retry_ms = NOTIFICATION_RETRY_MS
        if failure is not None and failure.reach == "unknown":
            self._doubtful.append(update)
            if len(self._doubtful) < limits.NOTIFICATION_DOUBTFUL_ATTEMPTS:
                return record.with_failure(failure)
        self._doubtful.clear()
        return update.record.with_failure(failure)


def _key(code: str, subject: ProblemSubject) -> bytes:
    """Identify a problem over time. This is a replicated format."""
    identity = f"{code} {subject.kind} {subject.name}"
    return hashlib.blake2b(identity.encode(), digest_size=8).digest()


def _earlier_stages(problems: Iterable[ClusterProblem]) -> set[bytes]:
    return {_key(EARLIER_STAGES[each.code], each.subject) for each in problems if each.code in EARLIER_STAGES}


def _unannounced(record: Record, present: Iterable[bytes]) -> list[bytes]:
    """Return the new problems for which the record has room."""
    new = [key for key in present if key not in record.announced]
    return new[: max(0, limits.NOTIFICATION_REMEMBERED_PROBLEMS - len(record.announced))]


def _is_unknown(announced: Announced, silent: Collection[int]) -> bool:
    return bool(announced.node_ids) and all(node_id in silent for node_id in announced.node_ids)


def _update(
    record: Record, began: list[ClusterProblem], ended_keys: list[bytes], replaced: set[bytes]
) -> Update:
    announced = {key: each for key, each in record.announced.items() if key not in replaced}
    ended = [announced.pop(key) for key in ended_keys]
    room = NOTIFICATION_REMEMBERED_SUMMARIES - sum(bool(each.summary) for each in announced.values())
    for position, problem in enumerate(began):
        summary = problem.summary[: limits.NOTIFICATION_SENTENCE_CHARS] if position < room else ""
        node_ids = tuple(member.node_id for member in problem.members)
        announced[_key(problem.code, problem.subject)] = Announced(node_ids, summary)
    return Update(began, ended, Record(announced))
