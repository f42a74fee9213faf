"""The simulated networks beside this file are plain modules, found by path, as are helpers of e2e and net."""

import sys
from pathlib import Path

sys.path.extend(str(Path(__file__).parents[1] / folder) for folder in ("discovery", "e2e", "net"))

from stations import no_such_host, nowhere  # noqa: F401  fixtures
from whole_nodes import nodes  # noqa: F401
