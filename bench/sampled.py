"""Runs the `aspen` command under the sampling profiler in `aspen.base.telemetry.profiler`.

On exit, the sample counts are written to the file named by `ASPEN_BENCH_SAMPLES`.
"""

from __future__ import annotations

import json
import math
import os
import threading
from collections import Counter
from pathlib import Path

from aspen.base.telemetry.profiler import profile
from aspen.cli.main import main as aspen


def sample(counts: Counter[str], stop: threading.Event) -> None:
    """Count the samples of each component until `stop` is set."""
    counts.update(profile(math.inf, stop, {}).parts)


def main() -> None:
    counts: Counter[str] = Counter()
    stop = threading.Event()
    thread = threading.Thread(target=sample, args=(counts, stop), daemon=True)
    thread.start()
    try:
        aspen()
    finally:
        stop.set()
        thread.join(1)
        Path(os.environ["ASPEN_BENCH_SAMPLES"]).write_text(json.dumps(counts))


if __name__ == "__main__":
    main()
