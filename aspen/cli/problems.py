"""`aspen problems`: shows everything that is wrong in the cluster."""

from __future__ import annotations

import shutil
import sys
import textwrap
import time
from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

from aspen.cli.common import Nodes, print_table, printable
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
    nodes.show(msgspec.to_builtins(listed), lambda: _print_problems(nodes, listed))
    for omission in omissions(listed):
        nodes.note(printable(f"Not checked: {omission}."))
    if listed.problems:
        raise SystemExit(Exit.FAILED)


def omissions(listed: ProblemList) -> Iterator[str]:
    """Yield what the list doesn't cover."""
    if listed.is_filtered:
        yield "whatever this token may not read (a token that reads `cluster` learns of every problem)"


def _print_problems(nodes: Nodes, listed: ProblemList) -> None:
    """Without problems, a pipe gets nothing, so that cron mails only bad news."""
    rows = [_row(problem) for problem in listed.problems]
    if sys.stdout.isatty():  # The summary and the remedy are too long for columns.
        for severity, code, subject, since, summary, remedy in rows:
            _print_wrapped(f"{code}  {subject}  since {since} UTC", label=severity)
            _print_wrapped(summary)
            _print_wrapped(f"→ {remedy}")
            print()
        nodes.note(pluralize(len(rows), "problem") if rows else "No problems.")
    elif rows:
        print_table(None, _COLUMNS, rows)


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
    since = time.strftime("%Y-%m-%d %H:%M:%S", time.gmtime(problem.since_ms // 1_000))
    return problem.severity, problem.code, subject, since, problem.summary, problem.remedy
