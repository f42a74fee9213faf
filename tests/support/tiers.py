"""The sizes and seeds of generated tests, which the nightly tier changes (see tests/README.md)."""

from dataclasses import dataclass


@dataclass
class Run:
    """The options `--nightly` and `--seed`. tests/conftest.py sets them before it collects the tests."""

    is_nightly: bool = False
    seed: int = 0


RUN = Run()


def scaled[T](usual: T, *, nightly: T) -> T:
    """Choose a number of examples or rounds, or a list of cases."""
    return nightly if RUN.is_nightly else usual


def seeded(usual: int) -> int:
    """Return a test's seed, which is `usual` unless the run has a `--seed`."""
    return usual + RUN.seed


def seeds(count: int, *, nightly: int | None = None, first: int = 0) -> range:
    """Return `count` consecutive seeds, or `nightly` of them in the nightly tier."""
    return range(seeded(first), seeded(first) + scaled(count, nightly=nightly or count))
