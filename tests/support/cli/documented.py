"""The blocks of README and docs: found, and run as they stand, on other ports, beside a cluster."""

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
from tests.support.e2e.processes import wait_until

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
    """`not run`, `run by`, or nothing: it is run beside a cluster (or must parse, if it is no command)."""
    what: str
    """Why, or the test."""

    @property
    def name(self) -> str:
        return self.page.relative_to(ROOT).as_posix().removeprefix("docs/")


def blocks(page: Path) -> list[Block]:
    found = _BLOCK.findall(page.read_text("utf-8"))
    return [Block(page, language, dedent(code), how, what.strip()) for how, what, language, code in found]


def blocks_for(request: pytest.FixtureRequest) -> dict[str, list[str]]:
    """Page → the blocks whose mark names the test that asks, in their order."""
    found: dict[str, list[str]] = {}
    for block in (block for page in PAGES for block in blocks(page)):
        if block.how == "run by" and block.what == request.node.nodeid.partition("[")[0]:
            found.setdefault(block.name, []).append(block.code)
    assert found, "no page names this test"
    return found


def filled_in(script: str, **values: str | list[str]) -> str:
    """What stands in <angle brackets> is the reader's to fill in: here, one value after the other."""
    left = {name: [text] if isinstance(text, str) else list(text) for name, text in values.items()}
    script = _TO_FILL_IN.sub(lambda found: left[found[1].replace(" ", "_")].pop(0), script)
    assert not any(left.values()), f"nowhere to fill in {left}"
    return script


def own_ports() -> dict[str, int]:
    """The first of four free ports in a row, for each use."""
    return {use: free_ports_in_a_row(4) for use in DOCUMENTED}


@contextmanager
def running_cluster(directory: Path, ports: dict[str, int]) -> Iterator[Path]:
    """`make cluster`, more quickly: in that directory the documented commands are run."""
    flags = [f"--{use}-port={port}" for use, port in ports.items()]
    command = [sys.executable, "-m", "aspen.cli.main", "dev", "--nodes", "3", "--profile", "lan", *flags]
    environment = os.environ | {"ASPEN_DNS_SERVER_RESOLVERS": f"127.0.0.1:{ports['dns']}"}
    with (log := directory / "dev.log").open("wb") as output:
        process = subprocess.Popen(command, cwd=directory, env=environment, stdout=output, stderr=output)
    try:
        wait_until(lambda: b"Aspen is ready" in log.read_bytes() or process.poll(), "it has started", 120)
        assert process.poll() is None
        yield directory
    finally:
        process.send_signal(signal.SIGINT)
        assert process.wait(60) == 0, log.read_text("utf-8")


def run(script: str, directory: Path, ports: dict[str, int]) -> str:
    """Run a block, its ports exchanged for ours; returns what it printed."""
    for use, first in DOCUMENTED.items():
        for i in range(4):
            script = re.sub(rf"\b{first + i}\b", str(ports[use] + i), script)
    variables = os.environ | {
        "PATH": f"{BIN}:{os.environ['PATH']}",
        "ASPEN_ADDR": f"http://127.0.0.1:{ports['http']}",
        "ASPEN_COOKIE": "a secret of the README's own",
    }
    command = ["bash", "-euo", "pipefail", "-c", script.replace("source .venv/bin/activate\n", "")]
    done = subprocess.run(command, cwd=directory, env=variables, capture_output=True, text=True, timeout=240)
    assert done.returncode == 0, f"{script}\n{done.stdout}\n{done.stderr}"
    return done.stdout
