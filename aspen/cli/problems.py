"""`aspen problems`: shows everything that is wrong in the cluster."""

from __future__ import annotations

import shutil
import sys
import textwrap
import time
from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

from aspen.cli.common import Nodes, print_table, printable
from aspen.cli.durations import format_age
from aspen.cli.failures import Exit
from aspen.cli.table import pluralize

if TYPE_CHECKING:
    from aspen.operations.problems import ClusterProblem, ProblemList

_COLUMNS: Final = ("severity", "code", "subject", "since (UTC)", "summary", "remedy")
_INDENT: Final = " " * len("critical  ")


def problems(nodes: Nodes) -> None:
    """List everything that is wrong in the cluster, worst first, and what to do about it.

    Any node will do, even without a quorum. Exits 1 if there is any problem.
    """
    import msgspec

    listed = nodes.call(lambda client: client.problems())
    nodes.show(msgspec.to_builtins(listed), lambda: _print_problems(listed))
    for omission in omissions(listed):
        nodes.note(printable(f"Not checked: {omission}."))
    if listed.problems:
        raise SystemExit(Exit.FAILED)


def omissions(listed: ProblemList) -> Iterator[str]:
    """Yield what the list doesn't cover."""
    if listed.is_filtered:
        yield "whatever this token may not read (a token that reads `cluster` learns of every problem)"


def _print_problems(listed: ProblemList) -> None:
    """In a pipe, print a table, or nothing if there are no problems, so that cron mails only bad news."""
    if not sys.stdout.isatty():
        if listed.problems:
            print_table(None, _COLUMNS, [_row(problem) for problem in listed.problems])
        return
    for problem in listed.problems:
        age = format_age(max(0, time.time_ns() // 1_000_000 - problem.since_ms))
        _print_wrapped(problem.summary, label=problem.severity)
        _print_wrapped(f"{problem.code}, since {_format_since(problem)} UTC ({age})")
        _print_wrapped(f"→ {problem.remedy}")
        print()
    print(pluralize(len(listed.problems), "problem") if listed.problems else "No problems.")


def _print_wrapped(text: str, label: str = "") -> None:
    wrapper = textwrap.TextWrapper(
        shutil.get_terminal_size().columns,
        initial_indent=label.ljust(len(_INDENT)),
        subsequent_indent=_INDENT,
        break_long_words=False,
        break_on_hyphens=False,
    )
    print(wrapper.fill(printable(text)))


def _row(problem: ClusterProblem) -> tuple[str, ...]:
    subject = problem.subject.name or problem.subject.kind
    return problem.severity, problem.code, subject, _format_since(problem), problem.summary, problem.remedy


def _format_since(problem: ClusterProblem) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S", time.gmtime(problem.since_ms // 1_000))
