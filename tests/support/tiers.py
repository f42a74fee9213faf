"""The cases that only the gate runs, and the sizes and seeds that the search changes."""

from collections.abc import Iterable
from dataclasses import dataclass

import pytest


@dataclass
class Run:
    """The options `--large` and `--seed`. tests/conftest.py sets them before it collects the tests."""

    is_large: bool = False
    seed: int = 0


RUN = Run()


def matrix(cases: Iterable, *, in_ci: list) -> list:
    """Return the parameters of a slow test. Those that aren't `in_ci` are marked `nightly`.

    A case that is a tuple holds the values of several arguments.
    """
    cases = list(cases)
    assert all(case in cases for case in in_ci), f"{in_ci} are not all among {cases}"

    def nightly(case):
        values = case if isinstance(case, tuple) else [case]
        return pytest.param(*values, marks=pytest.mark.nightly)

    return [case if case in in_ci else nightly(case) for case in cases]


def scaled[T](usual: T, *, large: T) -> T:
    """Choose a number of examples or rounds."""
    return large if RUN.is_large else usual


def seeded(usual: int) -> int:
    """Return a test's seed, which is `usual` unless the run has a `--seed`."""
    return usual + RUN.seed


def seeds(count: int, *, large: int | None = None, first: int = 0) -> range:
    """Return `count` consecutive seeds, or `large` of them in the search."""
    return range(seeded(first), seeded(first) + scaled(count, large=large or count))
