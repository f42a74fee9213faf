"""The helpers beside this file, and those of the state, are plain modules, found by path."""

import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1] / "state"))
sys.path.insert(0, str(Path(__file__).parent))
