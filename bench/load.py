"""Drives bench/replay, which repeats requests over HTTP/1.1 or gRPC, and prints the benchmarks' results."""

from __future__ import annotations

import base64
import json
import tempfile
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path

from bench.dns_servers import cpu_s
from bench.ratios import ratio_text
from bench.traffic import build_generator, prepared_run

Figures = dict[str, float]


@dataclass(frozen=True)
class Script:
    """Requests that are safe to repeat. The clients take them in turn."""

    requests: Sequence[bytes]
    expected: bytes = b""
    """What the body of each response must contain."""
    headers: Sequence[bytes] = ()
    """For gRPC, the header blocks of a connection's first call and of its later ones. Empty for HTTP/1.1."""
    standing: bool = False
    """Whether all gRPC requests of a connection are sent on one stream."""


@dataclass(frozen=True)
class Plan:
    port: int
    script: Script
    clients: int
    tls: bool = False
    watchers: int = 0
    watch: Script | None = None
    """The request of each watcher. The client then also waits until all watchers have the expected value."""


def http_request(method: str, path: str, body: bytes = b"", **headers: str) -> bytes:
    fields = {"Host": "localhost", **headers}
    if method != "GET":
        fields["Content-Length"] = str(len(body))
    lines = [f"{method} {path} HTTP/1.1", *(f"{name}: {value}" for name, value in fields.items()), "", ""]
    return "\r\n".join(lines).encode() + body


class Replayer:
    """The compiled load generator."""

    def __init__(self, folder: Path) -> None:
        self._program = build_generator("replay", folder)

    def run(self, plan: Plan, pids: Sequence[int], seconds: float) -> Figures:
        """Load the server that has these processes. Raises `RuntimeError` if any request fails."""
        with tempfile.NamedTemporaryFile("w", dir=self._program.parent) as file:
            fields = asdict(plan) | {"seconds": seconds}
            json.dump(fields, file, default=lambda data: base64.b64encode(data).decode())
            file.flush()
            with prepared_run([str(self._program), file.name]) as run:
                before_s = cpu_s(pids)
                run.proceed()
                result = run.read()
                spent_s = cpu_s(pids) - before_s
        return {
            "rps": result["requests"] / result["seconds"],
            "p50_ms": result["p50_ms"],
            "p99_ms": result["p99_ms"],
            "cpu_us": spent_s / result["requests"] * 1e6,
            "generator_cpu_us": result["cpu_s"] / result["requests"] * 1e6,
        }


def report(name: str, ours: float, theirs: float | None = None, peer: str = "") -> None:
    """Print one result in the format that `python -m bench` parses."""
    print("bench:", figure_text(name, ours, theirs, peer), flush=True)


def figure_text(name: str, ours: float, theirs: float | None, peer: str) -> str:
    digits = 0 if max(ours, theirs or 0) >= 1_000 or isinstance(ours, int) else 2
    text = f"{name} aspen={ours:.{digits}f}"
    if theirs is None:
        return text
    return f"{text} peer={theirs:.{digits}f} ({peer}) ratio={ratio_text(name, ours, theirs)}"
