"""Writes notifications as plain text.

A title has only counts, because services put it into headers and markup without escaping it. Names and
reasons go into the body, which the sender escapes for the destination's format.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from datetime import UTC, datetime
from typing import Final, Literal

import msgspec

from aspen.base import limits
from aspen.base.text import printable
from aspen.cluster.notifications.core.policy import Update
from aspen.operations.problems import ClusterProblem

Kind = Literal["failure", "warning", "success", "info"]

_MENTION: Final = re.compile(r"(?<![A-Za-z0-9])@|@(?=everyone|here)|<(?= *[!@#]|users/|\w+:)")
"""The start of a mention or a disguised link. Chat services find these even in plain text."""
_ZERO_WIDTH_SPACE: Final = "\u200b"


class Message(msgspec.Struct, frozen=True):
    kind: Kind
    title: str
    body: str
    shorter_bodies: tuple[str, ...] = ()
    """For services with less room, the longest first. Each says what it leaves out."""


def compose(update: Update, sender: str) -> Message:
    if not update.began and not update.ended:
        text = "This destination was failing, so it may have missed problems that are over by now."
        return _message("info", "notifications work again", sender, [text])
    kind: Kind = "success"
    counts = []
    if update.began:
        kind = "failure" if any(each.severity == "critical" for each in update.began) else "warning"
        counts.append(_count(len(update.began), "new problem"))
    if update.ended:
        counts.append(f"{_count(len(update.ended), 'problem')} resolved")
    if remaining := len(update.record.announced) - len(update.began):
        counts.append(f"{remaining} still open")
    most = limits.NOTIFICATION_LISTED_PROBLEMS
    brief = (_paragraphs(update, listed, has_details=False) for listed in range(most, -1, -1))
    return _message(kind, ", ".join(counts), sender, _paragraphs(update, most, has_details=True), *brief)


def compose_test(sender: str) -> Message:
    return _message("info", "test message", sender, ["Problems and recoveries will be reported here."])


def _message(kind: Kind, title: str, sender: str, *versions: Iterable[str]) -> Message:
    bodies = ("\n\n".join([*paragraphs, f"Sent by {_as_text(sender)}."]) for paragraphs in versions)
    body, *shorter = dict.fromkeys(bodies)
    return Message(kind, f"Aspen: {title}", body, tuple(shorter))


def _paragraphs(update: Update, listed: int, *, has_details: bool) -> Iterator[str]:
    began = update.began[:listed]
    yield from map(_describe if has_details else _headline, began)
    if omitted := len(update.began) - len(began):
        yield f"Run `aspen problems` to see {omitted} more."
    elif began and not has_details:
        yield "Run `aspen problems` to see the details."
    ended = [each.summary for each in update.ended if each.summary][:listed]
    yield from (f"Resolved: {_as_text(summary)}" for summary in ended)
    if omitted := len(update.ended) - len(ended):
        yield f"Resolved: {_count(omitted, 'other problem')}."


def _headline(problem: ClusterProblem) -> str:
    return _as_text(f"{problem.severity.capitalize()}: {problem.summary}")


def _describe(problem: ClusterProblem) -> str:
    since = datetime.fromtimestamp(problem.since_ms / 1_000, UTC)
    members = ", ".join(member.name or f"node {member.node_id}" for member in problem.members)
    place = f"Since {since:%Y-%m-%d %H:%M} UTC" + (f", on {members}." if members else ".")
    return "\n".join((_headline(problem), _as_text(place), _as_text(problem.remedy)))


def _as_text(text: str) -> str:
    """Return one line of bounded length that mentions nobody."""
    line = printable(text)
    if len(line) > limits.NOTIFICATION_SENTENCE_CHARS:
        line = line[: limits.NOTIFICATION_SENTENCE_CHARS] + "…"
    return _MENTION.sub(lambda start: start[0] + _ZERO_WIDTH_SPACE, line)


def _count(number: int, noun: str) -> str:
    return f"{number} {noun}" if number == 1 else f"{number} {noun}s"
