"""Compares the CPU time of short commands, from start to exit, with the cost of `import typer`.

To measure a wheel that is installed in another environment, pass its `bin` directory:

    python -m bench commands --programs=/tmp/wheel/bin

That environment must also have typer. An editable install starts slightly more slowly than a wheel.
"""

from __future__ import annotations

import argparse
import resource
import subprocess
import sys
import tempfile
from pathlib import Path
from statistics import median

from bench.nodes import running
from bench.size_figures import line

COMMANDS = {
    "kv_get": "kv get k --json",
    "kv_scan": "kv scan",
    "record_set": "record set a.x.test A 192.0.2.1",
    "zone_show": "zone show x.test",
    "cluster_status": "cluster status",
}


def cpu_ms(command: list[str]) -> float:
    """Run a command, which must succeed, and return its user and system CPU time."""
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return (after.ru_utime - before.ru_utime + after.ru_stime - before.ru_stime) * 1e3


def bench(folder: Path, programs: Path, runs: int) -> None:
    with running(folder, 1, own_sessions=False) as cluster:
        node = cluster.leader()
        common_options = ["--addr", node.addr, "--token", "t"]
        aspen = str(programs / "aspen")
        for words in ("kv put k v", "zone create x.test --ns ns1.x.test."):
            cpu_ms([aspen, *words.split(), *common_options])
        commands = {name: [aspen, *words.split(), *common_options] for name, words in COMMANDS.items()}
        commands["typer"] = [str(programs / "python"), "-P", "-c", "import typer"]
        samples_ms: dict[str, list[float]] = {name: [] for name in commands}
        for _ in range(runs):
            for name, command in commands.items():
                samples_ms[name].append(cpu_ms(command))
    for name in COMMANDS:
        print(
            line(
                f"command_{name}_cpu_ms",
                median(samples_ms[name]),
                median(samples_ms["typer"]),
                "import typer",
                1,
            )
        )


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.commands", description=__doc__)
    parser.add_argument("--programs", type=Path, default=Path(sys.executable).parent, metavar="DIR")
    parser.add_argument("--runs", type=int, default=20)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="aspen-bench-") as folder:
        bench(Path(folder), options.programs, options.runs)
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
