"""The parts of `make faults`. They use the helpers of tests/e2e and tests/sim, which are found by path."""

import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[2] / "sim"))
sys.path.insert(0, str(Path(__file__).parents[2] / "e2e"))
