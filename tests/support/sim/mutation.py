"""Defines seeded bugs (mutations), and applies and reverts them.

A mutation replaces functions or methods of the core or the simulated node with faulty versions. A function is
replaced everywhere it is referenced, including imports under other names and handler tables. Patching a name
that no longer exists is an error, since the mutation would otherwise just look undetected.
"""

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import update_wrapper
from typing import Any, Final

_PACKAGES: Final = ("aspen.raft.", "tests.support.sim.")


class Patch:
    """Replacements, to be undone together."""

    def __init__(self) -> None:
        self._undo: list[Callable[[], None]] = []

    def function(self, original: Callable[..., Any], replacement: Callable[..., Any]) -> None:
        """Replace a function of a module wherever it is referred to."""
        found = 0
        for name, module in sorted(sys.modules.items()):
            if not name.startswith(_PACKAGES) or name.startswith("tests.support.sim.mutation"):
                continue
            for key, value in list(vars(module).items()):
                if value is original:
                    self.attribute(module, key, replacement)
                    found += 1
                elif isinstance(value, dict):
                    found += self._entries(value, original, replacement)
        if not found:
            raise LookupError(f"{original!r} is used nowhere")

    def _entries(self, table: dict[Any, Any], original: object, replacement: object) -> int:
        keys = [key for key, value in table.items() if value is original]
        table.update(dict.fromkeys(keys, replacement))
        self._undo.append(lambda: table.update(dict.fromkeys(keys, original)))
        return len(keys)

    def attribute(self, owner: Any, name: str, value: object) -> None:
        """Replace a method, property or constant."""
        original = vars(owner)[name]
        setattr(owner, name, value)
        self._undo.append(lambda: setattr(owner, name, original))

    def undo(self) -> None:
        while self._undo:
            self._undo.pop()()


@dataclass(frozen=True, slots=True)
class Mutation:
    """One seeded bug. `origin` names the real bug that it reproduces, or the Raft rule that it breaks."""

    origin: str
    put_in: Callable[[Patch], None]


MUTATIONS: Final[dict[str, Mutation]] = {}


def mutation(origin: str) -> Callable[[Callable[[Patch], None]], Callable[[Patch], None]]:
    """Register a function that injects a bug. Its name identifies the bug, and its docstring describes it."""

    def register(put_in: Callable[[Patch], None]) -> Callable[[Patch], None]:
        MUTATIONS[put_in.__name__] = Mutation(origin, put_in)
        return put_in

    return register


def wraps(owner: Any, name: str, origin: str) -> Callable[[Callable[..., Any]], None]:
    """Register a bug that wraps one function of a module or class.

    The wrapper receives the original function, followed by that function's arguments.
    """

    def register(wrong: Callable[..., Any]) -> None:
        def put_in(patch: Patch) -> None:
            original = vars(owner)[name]
            replacement = lambda *arguments, **named: wrong(original, *arguments, **named)  # noqa: E731
            if isinstance(owner, type):
                patch.attribute(owner, name, replacement)
            else:
                patch.function(original, replacement)

        mutation(origin)(update_wrapper(put_in, wrong))

    return register


def replaces(owner: Any, name: str, origin: str) -> Callable[[Callable[..., Any]], None]:
    """Like `wraps`, for a replacement that doesn't call the original."""
    register = wraps(owner, name, origin)
    return lambda wrong: register(update_wrapper(lambda _, *given, **named: wrong(*given, **named), wrong))


@contextmanager
def mutated(name: str) -> Iterator[None]:
    """Apply the named bug for the duration of the block. An empty name applies no bug."""
    patch = Patch()
    try:
        if name:
            MUTATIONS[name].put_in(patch)
        yield
    finally:
        patch.undo()
