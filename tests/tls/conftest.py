"""The helpers beside this file are plain modules, found by path, as is the one member of state/."""

import sys
from pathlib import Path

sys.path.extend(str(Path(__file__).parents[1] / folder) for folder in ("tls", "state"))
