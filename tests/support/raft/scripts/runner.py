"""Runs scripts and compares their output with the expected output, in two tiers.

T1 compares the cluster's state: `raft-state`, `raft-log`, and the match and learner fields of `status`. T2
compares every line of every command. Both ignore log lines, and the other output of a command that runs with
logging off. A script continues after a mismatch, since later commands depend on the state and not on the
text.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass, field
from difflib import unified_diff
from pathlib import Path

from tests.support.raft.scripts.datadriven import Arguments, Case, ScriptError, read_script
from tests.support.raft.scripts.interaction import Interaction
from tests.support.raft.scripts.pure import ConfChangeScript, QuorumScript

_LOG_LINE = re.compile(r"^\s*(DEBUG|INFO|WARN|ERROR) ")
_QUIET = "ok (quiet)"
_CHECKPOINTS = frozenset({"raft-state", "raft-log", "status"})
_MATCH = re.compile(r"^(\d+): \w+ (match=\d+) next=\d+( learner)?")
_QUORUM_COMMANDS = frozenset({"committed", "vote"})
_CHANGE_COMMANDS = frozenset({"simple", "enter-joint", "leave-joint"})


@dataclass(frozen=True)
class Difference:
    """A case whose expected output differs from the actual output."""

    case: Case
    expected: str
    actual: str

    def __str__(self) -> str:
        expected = self.expected.split("\n")
        ours = self.actual.split("\n")
        lines = unified_diff(expected, ours, "expected", "ours", n=10**6, lineterm="")
        return "\n".join([f"{self.case.path}:{self.case.line} {self.case.command}", *lines])


@dataclass
class Tally:
    """The number of cases run, and the mismatches in each tier."""

    cases: int = 0
    checkpoints: int = 0
    t1: list[Difference] = field(default_factory=list)
    t2: list[Difference] = field(default_factory=list)

    def add(self, other: Tally) -> None:
        self.cases += other.cases
        self.checkpoints += other.checkpoints
        self.t1 += other.t1
        self.t2 += other.t2

    def __str__(self) -> str:
        t1 = f"T1 {self.checkpoints - len(self.t1)}/{self.checkpoints}"
        return f"{t1} T2 {self.cases - len(self.t2)}/{self.cases}"


def normalise(text: str) -> str:
    """Remove the log lines from a transcript, and return `ok` if nothing is left."""
    kept = [line.rstrip() for line in text.split("\n") if not _LOG_LINE.match(line)]
    rest = "\n".join(kept).strip("\n")
    return "ok" if rest in ("", _QUIET) else rest


def checkpoint(case: Case, text: str) -> str:
    """Extract the part of a command's output that T1 compares."""
    if case.command != "status":
        return text
    return "\n".join("".join(match.groups("")) for match in map(_MATCH.match, text.split("\n")) if match)


def environment(cases: Iterable[Case]) -> QuorumScript | ConfChangeScript | Interaction:
    """Choose a script's environment based on its commands."""
    commands = {case.command for case in cases}
    if commands <= _QUORUM_COMMANDS:
        return QuorumScript()
    return ConfChangeScript() if commands <= _CHANGE_COMMANDS else Interaction()


def run_script(path: Path) -> Tally:
    """Run one script to its end, continuing after any errors."""
    tally = Tally()
    try:
        cases = read_script(path)
    except (ScriptError, UnicodeDecodeError) as error:
        broken = Case(path, 1, "(the script itself)", Arguments())
        tally.cases = 1
        tally.t2.append(Difference(broken, "a script", str(error)))
        return tally
    script = environment(cases)
    for case in cases:
        try:
            actual = normalise(script.handle(case))
        except Exception as error:
            # Report any exception, including a violated invariant of the core, as this case's output.
            actual = f"{type(error).__name__}: {error}"
        expected = normalise(case.expected)
        tally.cases += 1
        if actual != expected:
            tally.t2.append(Difference(case, expected, actual))
        if case.command in _CHECKPOINTS:
            tally.checkpoints += 1
            ours = checkpoint(case, actual)
            theirs = checkpoint(case, expected)
            if ours != theirs:
                tally.t1.append(Difference(case, theirs, ours))
    return tally


def rewrite_script(path: Path) -> None:
    """Store each command's actual output as its expected output. Review the result before committing it."""
    cases = read_script(path)
    script = environment(cases)
    lines = path.read_text(encoding="utf-8").splitlines()
    outputs = [normalise(script.handle(case)).split("\n") for case in cases]
    for case, output in reversed(list(zip(cases, outputs, strict=True))):
        begin, end = case.expected_at
        lines[begin:end] = output
    path.write_text("\n".join(lines) + "\n", encoding="utf-8")


def scripts_in(folder: Path) -> list[Path]:
    """List the scripts under a folder, sorted by name: `*.txt` and files without a suffix."""
    found = (path for path in folder.rglob("*") if path.suffix in (".txt", "") and path.is_file())
    return sorted(path for path in found if not path.name.startswith(("README", ".")))
