"""Finds the code blocks of the README and the manual, and runs them against a test cluster."""

import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from textwrap import dedent
from typing import NamedTuple

import pytest

from tests.support.e2e.ports import free_ports_in_a_row
from tests.support.waiting import wait_until

ROOT = Path(__file__).parents[3]
BIN = Path(sys.executable).parent
DOCUMENTED = {"dns": 5300, "http": 8080, "quic": 7300}

PAGES = [
    *(ROOT / name / "README.md" for name in (".", "deploy", "examples")),
    *sorted((ROOT / "docs").rglob("*.md")),
]
_BLOCK = re.compile(
    r"^(?: *<!-- (?P<how>not run|run by): (?P<what>[^>]+) -->\n)?"
    r"^ *```(?P<language>\w*)\n(?P<code>.*?)^ *```$",
    re.MULTILINE | re.DOTALL,
)
_TO_FILL_IN = re.compile(r"<([a-z ]+)>")


class Block(NamedTuple):
    page: Path
    language: str
    code: str
    how: str
    """The block's mark: `not run`, `run by` or empty. An unmarked block is run against a cluster, or only
    parsed if it is not a shell script.
    """
    what: str
    """The reason for `not run`, or the test for `run by`."""

    @property
    def name(self) -> str:
        return self.page.relative_to(ROOT).as_posix().removeprefix("docs/")


def blocks(page: Path) -> list[Block]:
    found = _BLOCK.findall(page.read_text("utf-8"))
    return [Block(page, language, dedent(code), how, what.strip()) for how, what, language, code in found]


def block_with(guide: str, text: str) -> str:
    """Return the first block of a guide that contains the text."""
    return next(block.code for block in blocks(ROOT / "docs/how-to" / guide) if text in block.code)


def commands_run_by_ci() -> set[str]:
    """Return the `make` commands that `.ci/run` checks, without their variables."""
    targets = re.findall(r"^ *check make ([\w-]+)", (ROOT / ".ci/run").read_text("utf-8"), re.MULTILINE)
    return {f"make {target}" for target in targets}


def blocks_for(request: pytest.FixtureRequest) -> dict[str, list[str]]:
    """Return the blocks whose `run by` mark names the requesting test, in order and keyed by page."""
    found: dict[str, list[str]] = {}
    for block in (block for page in PAGES for block in blocks(page)):
        if block.how == "run by" and block.what == request.node.nodeid.partition("[")[0]:
            found.setdefault(block.name, []).append(block.code)
    assert found, "no page names this test"
    return found


def fill_placeholders(script: str, **values: str | list[str]) -> str:
    """Replace the script's <placeholders>. A list supplies one value for each occurrence."""
    remaining = {name: [text] if isinstance(text, str) else list(text) for name, text in values.items()}
    script = _TO_FILL_IN.sub(lambda found: remaining[found[1].replace(" ", "_")].pop(0), script)
    assert not any(remaining.values()), f"no placeholders for {remaining}"
    return script


def allocate_port_ranges() -> dict[str, int]:
    """Return the first of four consecutive free ports for each of DNS, HTTP and QUIC."""
    return {use: free_ports_in_a_row(4) for use in DOCUMENTED}


@contextmanager
def running_cluster(directory: Path, ports: dict[str, int], nodes: int = 3) -> Iterator[Path]:
    """Run the equivalent of `make cluster` in the directory."""
    flags = [f"--{use}-port={port}" for use, port in ports.items()]
    command = [BIN / "python", "-m", "aspen.cli.main", "dev", "--nodes", str(nodes), *flags]
    environment = os.environ | {"ASPEN_DNS_SERVER_RESOLVERS": f"127.0.0.1:{ports['dns']}"}
    with (log := directory / "dev.log").open("wb") as output:
        process = subprocess.Popen(command, cwd=directory, env=environment, stdout=output, stderr=output)
    try:
        wait_until(
            lambda: b"Aspen is ready" in log.read_bytes() or process.poll(), "the cluster has started", 120
        )
        assert process.poll() is None
        yield directory
    finally:
        process.send_signal(signal.SIGINT)
        assert process.wait(60) == 0, log.read_text("utf-8")


def run(script: str, directory: Path, ports: dict[str, int]) -> str:
    """Run a block with the documented ports replaced by `ports`, and return its stdout."""
    for use, first in DOCUMENTED.items():
        for i in range(4):
            script = re.sub(rf"\b{first + i}\b", str(ports[use] + i), script)
    variables = os.environ | {
        "PATH": f"{BIN}:{os.environ['PATH']}",
        "ASPEN_ADDR": f"http://127.0.0.1:{ports['http']}",
        "ASPEN_COOKIE": "a secret of the README's own",
    }
    command = ["bash", "-euo", "pipefail", "-c", script.replace("source .venv/bin/activate\n", "")]
    result = subprocess.run(
        command, cwd=directory, env=variables, capture_output=True, text=True, timeout=240
    )
    assert result.returncode == 0, f"{script}\n{result.stdout}\n{result.stderr}"
    return result.stdout
