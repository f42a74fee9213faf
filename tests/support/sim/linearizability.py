"""A linearizability checker for histories of operations on registers.

Each operation must appear to take effect at one instant between its call and its return (Herlihy and Wing,
1990). The search is Wing and Gong's, with Lowe's cache of visited configurations. It removes an operation
that could come next from the history, and backtracks on reaching the return of an operation that wasn't
removed. Keys are independent (locality), so each is checked separately.

Every value is written only once, which prunes most choices:

- A read-only operation that observed the current value can always be linearized immediately.
- A value can't be overwritten while an operation has yet to observe it, because it never comes back.
- A write whose value was never observed can be linearized just before any other write.
- An operation with an unknown outcome never returns. It may take effect at any later time, or never. If its
  value was never observed, it can be omitted.

A search that takes too long is reported as a violation, not as a pass.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Final

from tests.support.sim.history import OPEN_END, History, Kind, Operation, Outcome

MAX_STEPS: Final = 1_000_000
"""The search limit per key. Ordinary histories need a few steps per operation."""


class _Entry:
    """An operation's call or return, in a doubly linked list ordered by time."""

    __slots__ = ("bit", "end", "next", "operation", "previous")

    def __init__(self, operation: Operation | None, bit: int, end: _Entry | None) -> None:
        self.operation = operation
        self.bit = bit
        self.end = end
        """A call's end; `None` in an end."""
        self.previous: _Entry = self
        self.next: _Entry = self

    def insert_before(self, other: _Entry) -> None:
        self.previous = other.previous
        self.next = other
        self.previous.next = other.previous = self

    def lift(self) -> None:
        """Unlink the call and its return from the list."""
        for entry in (self, self.end):
            entry.previous.next = entry.next
            entry.next.previous = entry.previous

    def put_back(self) -> None:
        """Undo `lift`. Entries must be restored in reverse order."""
        for entry in (self.end, self):
            entry.previous.next = entry
            entry.next.previous = entry


@dataclass(slots=True)
class _Move:
    """One choice and the steps that it forced, which are undone together."""

    value: int
    taken: int
    resume: _Entry | None
    """Where to resume the search after backtracking, or None if there is no alternative."""
    lifted: list[_Entry] = field(default_factory=list)


def check_history(history: History) -> str | None:
    """Return None if the history is linearizable, or else a description of the violation."""
    by_key: dict[int, list[Operation]] = {}
    for operation in history.operations:
        by_key.setdefault(operation.key, []).append(operation)
    for key in sorted(by_key):
        if problem := check_key(by_key[key]):
            return f"key {key}: {problem}"
    return None


def check_key(operations: Sequence[Operation], most_steps: int = MAX_STEPS) -> str | None:
    """Return None if the operations on one key, given in call order, are linearizable.

    Raises `ValueError` if a value is written twice.
    """
    written = [operation.value for operation in operations if operation.kind is not Kind.READ]
    if len({0, *written}) <= len(written):
        raise ValueError("the values written to a key must differ from each other and from 0")
    return _Search(operations).run(most_steps)


class _Search:
    def __init__(self, operations: Sequence[Operation]) -> None:
        self._to_be_found = Counter(operation.found for operation in operations if _has_found(operation))
        """By value: how many operations are left that found it. An unfound value may be overwritten."""
        self._found = _noticed(operations, set(self._to_be_found))
        relevant = [operation for operation in operations if self._is_relevant(operation)]
        self._count = len(relevant)
        self._head = _linked(relevant)
        self._value = 0
        self._taken = 0
        self._moves: list[_Move] = []
        self._seen: set[tuple[int, int]] = set()

    def _is_relevant(self, operation: Operation) -> bool:
        """Return False for an operation that failed, or that may have happened but was never observed."""
        if operation.outcome is Outcome.OK:
            return True
        may_have_written = operation.outcome is not Outcome.REFUSED and operation.kind is not Kind.READ
        return may_have_written and operation.value in self._found

    def run(self, most_steps: int) -> str | None:
        head = self._head
        self._settle(_Move(0, 0, None))
        deepest = -1
        stuck = None
        entry: _Entry | None = head.next
        for _ in range(most_steps):
            if entry is None:  # no choices are left here
                entry = self._undo()
                continue
            if entry is head:
                return None
            operation = entry.operation
            if entry.end is not None:
                entry = head.next if self._choose(entry, operation) else entry.next
            elif operation.ended == OPEN_END:
                return None  # every completed operation is linearized
            elif self._is_unnoticed(operation) and self._take_unnoticed(operation):
                entry = head.next
            else:
                if self._taken.bit_count() > deepest:
                    deepest = self._taken.bit_count()
                    stuck = operation
                if not self._moves:
                    return f"{deepest} of {self._count} operations fit, then not {stuck}"
                entry = self._undo()
        return f"undecided after {most_steps} steps, which is not a pass"

    def _is_unnoticed(self, operation: Operation) -> bool:
        return operation.kind is Kind.WRITE and operation.value not in self._found

    def _choose(self, entry: _Entry, operation: Operation) -> bool:
        """Try to linearize the operation called at `entry` as the next write."""
        value = self._value
        left = self._to_be_found[value]
        if operation.kind is Kind.WRITE:
            if left or operation.value not in self._found:
                return False
        elif operation.kind is Kind.CAS and operation.expected == value:
            done = operation.outcome is Outcome.OK
            if left != done or (done and not operation.swapped):
                return False
        else:
            return False
        move = _Move(value, self._taken, entry.next)
        if operation.kind is Kind.WRITE:
            self._lift_all(move, self._is_unnoticed)
        self._lift(move, entry)
        return self._made(move, operation.value)

    def _take_unnoticed(self, operation: Operation) -> bool:
        """Linearize an unobserved write that is returning and so can't be deferred any longer."""
        if self._to_be_found[self._value]:
            return False
        move = _Move(self._value, self._taken, None)
        self._lift_all(move, self._is_unnoticed)
        return self._made(move, operation.value)

    def _made(self, move: _Move, value: int) -> bool:
        self._value = value
        self._settle(move)
        self._moves.append(move)
        configuration = (self._taken, value)
        if configuration in self._seen:
            self._undo()
            return False
        self._seen.add(configuration)
        return True

    def _undo(self) -> _Entry | None:
        if not self._moves:
            return self._first_end()
        move = self._moves.pop()
        for entry in reversed(move.lifted):
            operation = entry.operation
            if _has_found(operation):
                self._to_be_found[operation.found] += 1
            entry.put_back()
        self._value = move.value
        self._taken = move.taken
        return move.resume

    def _first_end(self) -> _Entry:
        entry = self._head.next
        while entry.end is not None:
            entry = entry.next
        return entry

    def _lift(self, move: _Move, entry: _Entry) -> None:
        operation = entry.operation
        entry.lift()
        move.lifted.append(entry)
        self._taken |= entry.bit
        if _has_found(operation):
            self._to_be_found[operation.found] -= 1

    def _settle(self, move: _Move) -> None:
        """Linearize every concurrent read-only operation that observed the current value."""
        self._lift_all(move, lambda each: each.found == self._value and _only_looks(each))

    def _lift_all(self, move: _Move, is_wanted: Callable[[Operation], bool]) -> None:
        """Lift the matching operations among those that can be in progress now."""
        entry = self._head.next
        while entry.end is not None:
            if is_wanted(entry.operation):
                self._lift(move, entry)
                entry = entry.previous
            entry = entry.next


def _noticed(operations: Sequence[Operation], found: set[int]) -> set[int]:
    """Return the observed values, including those that a swap with an unknown outcome would have seen."""
    unanswered = (Outcome.UNKNOWN, Outcome.PENDING)
    open_swaps = [each for each in operations if each.kind is Kind.CAS and each.outcome in unanswered]
    while more := {swap.expected for swap in open_swaps if swap.value in found} - found:
        found |= more
    return found


def _only_looks(operation: Operation) -> bool:
    is_failed_swap = operation.kind is Kind.CAS and not operation.swapped
    return operation.outcome is Outcome.OK and (operation.kind is Kind.READ or is_failed_swap)


def _has_found(operation: Operation) -> bool:
    return operation.outcome is Outcome.OK and operation.kind is not Kind.WRITE


def _linked(operations: Sequence[Operation]) -> _Entry:
    """Link the calls and returns by time into a circular list with a sentinel head."""
    head = _Entry(None, 0, None)
    entries: list[tuple[int, int, _Entry]] = []
    for number, operation in enumerate(operations):
        end = _Entry(operation, 0, None)
        entries.append((operation.called, number, _Entry(operation, 1 << number, end)))
        entries.append((operation.ended, number, end))
    for _, _, entry in sorted(entries, key=lambda item: item[:2]):
        entry.insert_before(head)
    return head
