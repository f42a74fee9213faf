"""Writes notifications as plain text.

A title has only counts, because services put it into headers and markup without escaping it. Names and
reasons go into the body, which the sender escapes for the destination's format.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from datetime import UTC, datetime
from typing import Final, Literal

import msgspec

from aspen import limits
from aspen.base.text import printable
from aspen.notifications.core.policy import Update
from aspen.operations.problems import ClusterProblem

Kind = Literal["failure", "warning", "success", "info"]

_MENTION: Final = re.compile(r"(?<![A-Za-z0-9])@|@(?=everyone|here)|<(?= *[!@#]|users/|\w+:)")
"""The start of a mention or a disguised link. Chat services find these even in plain text."""
_ZERO_WIDTH_SPACE: Final = "\u200b"


class Message(msgspec.Struct, frozen=True):
    kind: Kind
    title: str
    body: str


def compose(update: Update, sender: str) -> Message:
    if not update.began and not update.ended:
        text = "This destination was failing, so it may have missed problems that are over by now."
        return _message("info", "notifications work again", [text], sender)
    kind: Kind = "success"
    counts = []
    if update.began:
        kind = "failure" if any(each.severity == "critical" for each in update.began) else "warning"
        counts.append(_count(len(update.began), "new problem"))
    if update.ended:
        counts.append(f"{_count(len(update.ended), 'problem')} resolved")
    if remaining := len(update.record.announced) - len(update.began):
        counts.append(f"{remaining} still open")
    return _message(kind, ", ".join(counts), list(_paragraphs(update)), sender)


def compose_test(sender: str) -> Message:
    return _message("info", "test message", ["Problems and recoveries will be reported here."], sender)


def _message(kind: Kind, title: str, paragraphs: list[str], sender: str) -> Message:
    return Message(kind, f"Aspen: {title}", "\n\n".join([*paragraphs, f"Sent by {_as_text(sender)}."]))


def _paragraphs(update: Update) -> Iterator[str]:
    began = update.began[: limits.NOTIFICATION_LISTED_PROBLEMS]
    yield from map(_describe, began)
    if omitted := len(update.began) - len(began):
        yield f"Run `aspen problems` to see {omitted} more."
    ended = [each.summary for each in update.ended if each.summary][: limits.NOTIFICATION_LISTED_PROBLEMS]
    yield from (f"Resolved: {_as_text(summary)}" for summary in ended)
    if omitted := len(update.ended) - len(ended):
        yield f"Resolved: {_count(omitted, 'other problem')}."


def _describe(problem: ClusterProblem) -> str:
    since = datetime.fromtimestamp(problem.since_ms / 1_000, UTC)
    members = ", ".join(member.name or f"node {member.node_id}" for member in problem.members)
    lines = (
        f"{problem.severity.capitalize()}: {problem.summary}",
        f"Since {since:%Y-%m-%d %H:%M} UTC" + (f", on {members}." if members else "."),
        problem.remedy,
    )
    return "\n".join(map(_as_text, lines))


def _as_text(text: str) -> str:
    """Return one line of bounded length that mentions nobody."""
    line = printable(text)
    if len(line) > limits.NOTIFICATION_SENTENCE_CHARS:
        line = line[: limits.NOTIFICATION_SENTENCE_CHARS] + "…"
    return _MENTION.sub(lambda start: start[0] + _ZERO_WIDTH_SPACE, line)


def _count(number: int, noun: str) -> str:
    return f"{number} {noun}" if number == 1 else f"{number} {noun}s"
