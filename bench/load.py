"""Generates HTTP load with wrk, which replays prepared requests from a file."""

from __future__ import annotations

import json
import shutil
import struct
import subprocess
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import median

from bench.dns_servers import cpu_s

SCRIPT = Path(__file__).with_name("wrk.lua")
WARM_UP_S = 1
SPARE = 1.6  # Prepare this many times the expected number of requests, so that a fast round doesn't run out.


@dataclass(frozen=True)
class Result:
    """The request rate and latency percentiles of one run."""

    rps: float
    p50_ms: float
    p99_ms: float
    cpu_us: float = float("nan")
    """The server's CPU time per request, or NaN if its processes are unknown."""


Maker = Callable[[int], Iterable[bytes]]
"""A function that generates the given number of complete HTTP requests."""


def http_request(method: str, path: str, host: str, body: bytes, content_type: str) -> bytes:
    head = f"{method} {path} HTTP/1.1\r\nHost: {host}\r\nContent-Type: {content_type}\r\n"
    return f"{head}Content-Length: {len(body)}\r\n\r\n".encode() + body


def available() -> bool:
    return shutil.which("wrk") is not None


def run(url: str, requests: Iterable[bytes], folder: Path, *, connections: int, seconds: int) -> Result:
    """Send the requests in order for `seconds`. Raises `RuntimeError` if any failed."""
    file = folder / "requests.bin"
    with open(file, "wb") as out:
        for request in requests:
            out.write(struct.pack("!I", len(request)) + request)
    command = ["wrk", "-t1", f"-c{connections}", f"-d{seconds}s", "--timeout", "10s", "-s", str(SCRIPT), url]
    done = subprocess.run([*command, "--", str(file)], capture_output=True, text=True, check=True)
    line = next(line for line in done.stdout.splitlines() if line.startswith("result: "))
    stats = json.loads(line.removeprefix("result: "))
    if stats["exhausted"]:
        raise OutOfRequests(f"the run against {url} used up all prepared requests")
    if stats["refused"] or stats["broken"] or not stats["requests"]:
        raise RuntimeError(f"requests to {url} failed: {stats}")
    return Result(
        rps=stats["requests"] / stats["duration_us"] * 1e6,
        p50_ms=stats["p50_us"] / 1e3,
        p99_ms=stats["p99_us"] / 1e3,
    )


class OutOfRequests(Exception):
    """A run used up its prepared requests, so the measured rate would be too low."""


@dataclass(frozen=True)
class Side:
    """One of the two servers in a comparison, with the generator of its requests."""

    name: str
    url: str
    make: Maker
    pids: Sequence[int] = ()
    """The server's processes."""


def compare(
    sides: tuple[Side, Side], folder: Path, *, connections: int, seconds: int, rounds: int
) -> tuple[Result, Result]:
    """Warm up both servers and run interleaved rounds. Return the medians of each server."""
    expected = {}
    for side in sides:
        warm = run(side.url, side.make(30_000), folder, connections=connections, seconds=WARM_UP_S)
        expected[side.name] = int(warm.rps * seconds * SPARE) + 2_000
    results: dict[str, list[Result]] = {side.name: [] for side in sides}
    for _ in range(rounds):
        for side in sides:
            while True:
                requests = list(side.make(expected[side.name]))
                before_s = cpu_s(side.pids)
                try:
                    result = run(side.url, requests, folder, connections=connections, seconds=seconds)
                    break
                except OutOfRequests:  # On a busy machine, the warm-up can be much slower than a round.
                    expected[side.name] *= 2
            cpu_us = (cpu_s(side.pids) - before_s) / (result.rps * seconds) * 1e6
            results[side.name].append(replace(result, cpu_us=cpu_us))
    ours, theirs = (_medians(results[side.name]) for side in sides)
    return ours, theirs


def _medians(results: list[Result]) -> Result:
    return Result(
        rps=median(result.rps for result in results),
        p50_ms=median(result.p50_ms for result in results),
        p99_ms=median(result.p99_ms for result in results),
        cpu_us=median(result.cpu_us for result in results),
    )


def report(name: str, ours: float, theirs: float | None = None, peer: str = "") -> None:
    """Print one result in the format that `python -m bench` parses."""
    print("bench:", figure_text(name, ours, theirs, peer), flush=True)


def figure_text(name: str, ours: float, theirs: float | None, peer: str) -> str:
    digits = 0 if max(ours, theirs or 0) >= 1_000 or isinstance(ours, int) else 2
    text = f"{name} aspen={ours:.{digits}f}"
    if theirs is None:
        return text
    ratio = f"{ours / theirs:.2f}" if theirs else "-"
    return f"{text} peer={theirs:.{digits}f} ({peer}) ratio={ratio}"
