"""Runs the benchmarks, each in a separate process. The exit code is 1 if any of them fails.

    python -m bench [--json FILE] [NAME ...] [--OPTION=VALUE ...]

Unrecognized options are passed to the named benchmarks, as in `python -m bench net --seconds=1`.
`--json` also saves the results to a file. `python scripts/plots.py FILE` puts them on the performance page.
"""

from __future__ import annotations

import argparse
import importlib.util
import json
import os
import platform
import re
import subprocess
import sys
import sysconfig
import time
from pathlib import Path
from typing import Any, Final

NAMES: Final = (
    "mix",
    "requests",
    "relay",
    "storm",
    "renewals",
    "aliases",
    "apply",
    "backup",
    "commands",
    "dns",
    "large_zones",
    "leader_changes",
    "learners",
    "net",
    "queries",
    "repair",
    "services",
    "shares",
    "signing",
    "snapshot",
    "endpoints",
)
FULL_RUN_OPTIONS: Final = {
    "relay": ["--utls"],
    "aliases": ["--nodes=3", "--sign-up-to=10000", "--seconds=30"],
    "dns": ["--seconds=1", "--rounds=7"],
    "signing": ["--records=50000"],
}
"""The options in a run of all benchmarks, which is the source of the performance page."""
FIGURE: Final = re.compile(
    r"^bench: (?P<name>\S+) aspen=(?P<aspen>[\d.]+|failed)"
    r"(?: peer=(?P<peer>[\d.]+|failed) \((?P<peer_name>[^)]+)\) ratio=(?:[\d.]+|-))?"
)


def main() -> int:
    here = Path(__file__).parent
    parser = argparse.ArgumentParser(prog="python -m bench")
    parser.add_argument("--json", type=Path, metavar="FILE", help="also save the results as JSON")
    parser.add_argument("names", nargs="*", metavar="NAME", help=", ".join([*NAMES, "size", "dashboard"]))
    options, extra_options = parser.parse_known_args()
    if extra_options and not options.names:
        parser.error(f"{extra_options[0]}: name the benchmark that this option applies to")
    selected = options.names or NAMES
    python = f"Python {platform.python_version()} ({describe_python_build()}), {describe_modules()}"
    print(f"# {python}")
    failed: list[str] = []
    figures: list[dict[str, Any]] = []
    for name in selected:
        print(f"# {name}", flush=True)
        arguments = extra_options if options.names else FULL_RUN_OPTIONS.get(name, [])
        if run(name, here.parent, figures, arguments):
            failed.append(name)
    if failed:
        print(f"# failed: {', '.join(failed)}")
    if options.json is not None:
        machine = f"{os.cpu_count()} cores, {python}, {time.strftime('%Y-%m-%d')}"
        results = {"machine": machine, "figures": figures}
        options.json.write_text(json.dumps(results, indent=2) + "\n", "utf-8")
    return 1 if failed else 0


def describe_modules() -> str:
    """Report whether Aspen's compiled modules or their source are in use (see aspen/README.md)."""
    spec = importlib.util.find_spec("aspen.base.z32")
    return "plain Python" if spec is None or str(spec.origin).endswith(".py") else "compiled modules"


def describe_python_build() -> str:
    """Report how this Python was built. Without optimizations, it is about a fifth slower."""
    is_distributions = (
        sys.base_prefix == "/usr"
    )  # Debian's is optimized, but its CONFIG_ARGS don't show that.
    if is_distributions or "--enable-optimizations" in str(sysconfig.get_config_var("CONFIG_ARGS")):
        return "optimized"
    return "not optimized, so about a fifth slower"


def run(name: str, folder: Path, figures: list[dict[str, Any]], options: list[str]) -> int:
    """Run one benchmark, echo its output and append its results to `figures`. Return its exit code."""
    command = [sys.executable, "-m", f"bench.{name}", *options]
    environment = os.environ | {"PYTHONUNBUFFERED": "1"}
    with subprocess.Popen(command, cwd=folder, env=environment, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        for line in process.stdout:
            print(line, end="", flush=True)
            if parsed := figure(line):
                figures.append({"bench": name, **parsed})
    return process.returncode


def figure(line: str) -> dict[str, Any] | None:
    """Parse a line of benchmark output, or return None if it isn't a result.

    A value of `failed` is parsed as None.
    """
    match = FIGURE.match(line)
    if match is None:
        return None
    fields: dict[str, Any] = {"name": match["name"], "aspen": _number(match["aspen"])}
    if match["peer"] is not None:
        fields |= {"peer": _number(match["peer"]), "peer_name": match["peer_name"]}
    return fields


def _number(text: str) -> float | None:
    return None if text == "failed" else float(text)


if __name__ == "__main__":
    raise SystemExit(main())
