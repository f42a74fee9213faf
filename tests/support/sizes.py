"""The size of generated and repeated tests. They are small unless `FULL_SIZE=1` is set, as for a release."""

import os
from typing import TypeVar

T = TypeVar("T")

FULL_SIZE = bool(os.environ.get("FULL_SIZE"))


def scaled(usual: T, *, full: T) -> T:
    """Choose a number of seeds, examples or rounds, or a list of variants."""
    return full if FULL_SIZE else usual
