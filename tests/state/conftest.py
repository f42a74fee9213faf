"""The helpers beside this file are plain modules, found by path."""

import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parent))
