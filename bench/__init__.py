"""Benchmarks that compare Aspen with other servers, called peers.

`python -m bench` runs them one after another, and `python -m bench.relay` runs a single one.
`bench.endpoints` takes ten minutes and `bench.dashboard` needs Chromium, so they run only on request.

Each result is printed as one line: `bench: <name> aspen=<x> peer=<y> (<peer>) ratio=<r>`. A ratio above 1
favors Aspen, so it is y/x where lower is better. Rounds alternate between Aspen and the peer, so that noise
affects both equally, and the results are medians. If `bench.size` or `bench.storm` can't measure a value, it
prints `failed` instead and continues.
"""

import os
import sys

# Child processes don't inherit `-P`. They would measure the checkout's source instead of the installed wheel.
if sys.flags.safe_path:
    os.environ["PYTHONSAFEPATH"] = "1"
