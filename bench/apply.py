"""Times `aspen apply` and `aspen export` for many zones, as whole commands.

python -m bench apply --zones=1000 --records=20
"""

from __future__ import annotations

import argparse
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from statistics import median

from bench.nodes import running


def write_directory(directory: Path, zones: int, records: int) -> None:
    directory.mkdir()
    head = "$TTL 300\n@ SOA ns.example.net. hostmaster 1 7200 900 1209600 300\n@ NS ns.example.net.\n"
    hosts = "".join(f"host{number} A 192.0.2.{number % 256}\n" for number in range(records - 2))
    (directory / "shared.zone").write_text(head + hosts)
    tables = (f'[zones."zone{number}.test"]\nfile = "shared.zone"\n' for number in range(zones))
    (directory / "dns.toml").write_text("".join(tables))


def bench(folder: Path, zones: int, records: int, runs: int) -> None:
    write_directory(folder / "written", zones, records)
    with running(folder, 1, own_sessions=False) as cluster:
        aspen = [
            str(Path(sys.executable).with_name("aspen")),
            "--addr",
            cluster.leader().addr,
            "--token",
            "t",
        ]

        def seconds(*words: str | Path) -> float:
            started_s = time.perf_counter()
            subprocess.run([*aspen, *words, "--json"], check=True, stdout=subprocess.DEVNULL)
            return time.perf_counter() - started_s

        print(f"bench: apply_create_s aspen={seconds('apply', folder / 'written'):.2f}")
        print(f"bench: apply_export_s aspen={seconds('export', folder / 'exported'):.2f}")
        plans_s = [
            seconds("apply", folder / "exported", "--prune", "--dry-run", "--exit-code") for _ in range(runs)
        ]
        print(f"bench: apply_empty_plan_s aspen={median(plans_s):.2f}")
        with (folder / "exported/zones/zone0.test.zone").open("a") as file:
            file.write("new A 192.0.2.1\n")
        plans_s = [seconds("apply", folder / "exported", "--dry-run") for _ in range(runs)]
        print(f"bench: apply_one_record_plan_s aspen={median(plans_s):.2f}")


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.apply", description=__doc__)
    parser.add_argument("--zones", type=int, default=1_000)
    parser.add_argument("--records", type=int, default=20, help="the number of records in each zone")
    parser.add_argument("--runs", type=int, default=3)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="aspen-bench-") as folder:
        bench(Path(folder), options.zones, options.records, options.runs)
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
