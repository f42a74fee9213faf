"""Test helpers, in one subpackage for each folder of tests. Any test may import any of them."""

from pathlib import Path

SUPPORT = Path(__file__).parent
REPOSITORY = SUPPORT.parents[1]
