"""Breaks the background work for one item, and waits for a node to report it."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

from aspen.errors import Overloaded
from aspen.state.commands import encode_command
from aspen.state.overdue_work import OVERDUE_WORK
from tests.support.real_node import set_limit
from tests.support.waiting import eventually

REASON = "the test refuses this change"


def report_quickly(monkeypatch: Any) -> None:
    for name in ("WORK_RETRY_MS", "WORK_RETRY_MAX_MS", "WORK_REPORT_MS", "CHECK_COMPARE_MS"):
        set_limit(monkeypatch, name, 30)
    set_limit(monkeypatch, "WORK_OVERDUE_MS", 300)


def break_commands(member: Any, kind: str = "Zone", naming: bytes = b"broken") -> Any:
    """Return a context in which commands fail if their type starts with `kind` and they contain `naming`."""
    proposer = getattr(member, "proposer", member)
    propose = proposer.propose

    async def refuse(command: Any) -> Any:
        is_report = getattr(command, "name", "") == OVERDUE_WORK.name
        if type(command).__name__.startswith(kind) and naming in encode_command(command) and not is_report:
            raise Overloaded(REASON)
        return await propose(command)

    return patch.object(proposer, "propose", refuse)


@contextmanager
def break_notify(broken_apex: bytes) -> Iterator[list[bytes]]:
    """Fail to start the NOTIFY of one zone, and yield the list of the other zones that were notified."""
    notified = []

    def start(apex: bytes, _target: str) -> None:
        if apex == broken_apex:
            raise Overloaded(REASON)
        notified.append(apex)

    with patch("aspen.zones.primary.notify.Notifier._start_notify", side_effect=start):
        yield notified


async def tasks_reason(handle: Any) -> str:
    checks = (await handle.get_json("/health"))["checks"]
    return next(check["reason"] for check in checks if check["name"] == "background_work")


async def wait_overdue(handle: Any, task: str, item: str, reason: str = REASON) -> None:
    expected = f"the task `{task}` is overdue for {item}: {reason}"
    await eventually(lambda: tasks_reason(handle), expected, 30, until=lambda text: text.startswith(expected))


async def wait_recovered(handle: Any) -> None:
    await eventually(lambda: tasks_reason(handle), "nothing is overdue", 30, until=lambda text: not text)
