"""Generates query files, runs dnsperf, and reports the query rate, loss, latency and CPU time."""

from __future__ import annotations

import random
import re
import socket
import subprocess
import time
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import median

from aspen.base.z32 import encode_key
from aspen.dns.wire.cookie_secrets import CookieSecrets
from aspen.dns.wire.cookies import CookieMaker
from bench.dns_servers import HOST, ORIGIN, ZONE, Server, cpu_s, wire_name
from bench.ratios import ratio_text

SERVER_CORE = 0
LOAD_CORE = 1
COOKIE_CLIENTS = 1_000


@dataclass(frozen=True)
class Figures:
    """The results of one dnsperf run against one server."""

    qps: float
    cpu_us: float
    """The server's user and system CPU time per answered query."""
    lost: float
    """The fraction of queries that got no response, or one of the `failure_rcodes` of their load."""
    p99_ms: float = 0.0
    answered: int = 0


@dataclass(frozen=True)
class Load:
    """The queries that dnsperf sends."""

    queries: Path
    binary: bool = False
    """Whether the file contains wire-format messages, each with a two-byte length prefix."""
    rcodes: tuple[str, ...] = ("NOERROR",)
    """The acceptable response codes."""
    options: tuple[str, ...] = ()
    """Further options for dnsperf, which override the usual ones."""
    failure_rcodes: tuple[str, ...] = ()
    """The response codes of an overloaded server. These queries count as lost."""


def dnsperf(server: Server, load: Load, seconds: float, *, qps: int = 0, latencies: bool = False) -> Figures:
    """Run dnsperf on `LOAD_CORE` with 20 clients and up to 200 queries in flight. `qps` limits the rate."""
    command = ["taskset", "-c", str(LOAD_CORE), "dnsperf", "-s", HOST, "-p", str(server.port)]
    command += ["-d", str(load.queries), "-l", str(seconds), "-c", "20", "-T", "1", "-q", "200"]
    command += load.options
    if load.binary:
        command.append("-B")
    if qps:
        command += ["-Q", str(qps)]
    if latencies:
        command.append("-v")
    before = cpu_s(server.pids)
    result = subprocess.run(command, capture_output=True, text=True, check=True)
    spent = cpu_s(server.pids) - before

    def read_number(pattern: str) -> float:
        match = re.search(pattern, result.stdout)
        if match is None:
            raise RuntimeError(f"unexpected output from dnsperf: {result.stdout[-2_000:]}")
        return float(match[1])

    sent = read_number(r"(?:Queries|Updates) sent:\s+(\d+)")
    codes = re.search(r"Response codes:\s+(.*)", result.stdout)
    counts = dict(re.findall(r"(\w+) (\d+) \(", codes[1])) if codes else {}
    answered = sum(int(count) for rcode, count in counts.items() if rcode in load.rcodes)
    if not answered or counts.keys() - {*load.rcodes, *load.failure_rcodes}:
        raise RuntimeError(f"{server.name} sent unexpected response codes: {result.stdout[-2_000:]}")
    p99_ms = 0.0
    if latencies:
        times = sorted(
            float(line.rsplit(None, 1)[1]) for line in result.stdout.splitlines() if line.startswith("> ")
        )
        p99_ms = times[len(times) * 99 // 100] * 1e3
    lost = 1 - answered / sent
    if lost > 0.001:
        print(f"# {server.name}: {lost:.2%} of {sent:.0f} queries lost")
    took_s = read_number(r"Run time \(s\):\s+([\d.]+)")
    return Figures(answered / took_s, spent / answered * 1e6, lost, p99_ms, answered)


def hot_queries(path: Path, keys: Sequence[bytes]) -> Load:
    """Write one TXT query for each key's `_iroh` name, in random order."""
    names = [f"_iroh.{encode_key(key)}.{ORIGIN} TXT" for key in keys]
    random.Random(11).shuffle(names)
    path.write_text("\n".join(names) + "\n")
    return Load(path)


def random_queries(path: Path, keys: Sequence[bytes], count: int) -> Load:
    """Write `count` TXT queries, each for the `_iroh` name of a randomly chosen key."""
    with open(path, "w") as file:
        for key in random.Random(11).choices(keys, k=count):
            file.write(f"_iroh.{encode_key(key)}.{ORIGIN} TXT\n")
    return Load(path)


def signed(load: Load) -> Load:
    """Return the same queries with the DO bit. Compact denial of existence may use NOERROR (RFC 9824)."""
    return replace(load, options=(*load.options, "-D"), rcodes=(*load.rcodes, "NOERROR"))


def missing_queries(path: Path, count: int) -> Load:
    """Write queries for random nonexistent names under the pkarr origin."""
    rng = random.Random(13)
    path.write_text("".join(f"x{rng.getrandbits(64):x}.{ORIGIN} A\n" for _ in range(count)))
    return Load(path, rcodes=("NXDOMAIN",))


def missing_in_zone(path: Path, count: int) -> Load:
    """Write queries for random nonexistent names in the primary zone."""
    rng = random.Random(23)
    path.write_text("".join(f"x{rng.getrandbits(64):x}.{ZONE} A\n" for _ in range(count)))
    return Load(path, rcodes=("NXDOMAIN",))


def zone_queries(path: Path, names: int, count: int) -> Load:
    """Write A queries for random existing names in the primary zone."""
    rng = random.Random(17)
    path.write_text("".join(f"h{rng.randrange(names)}.{ZONE} A\n" for _ in range(count)))
    return Load(path)


def cookie_queries(path: Path, keys: Sequence[bytes], count: int, secret: bytes = b"") -> Load:
    """Write queries like dig's, with the AD bit, an EDNS payload size of 1232 and a client cookie.

    With `secret`, the queries come from `COOKIE_CLIENTS` clients that have a valid server cookie (RFC 9018).
    Without it, each query has only a new client cookie. Aspen answers such a query normally, while Knot
    returns BADCOOKIE. dnsperf reads only the low four bits of that code, and reports it as YXRRSET.
    """
    rng = random.Random(19)
    full_cookies: list[bytes] = []
    if secret:
        maker = CookieMaker(CookieSecrets(secret, bytes(16)))
        now_s = int(time.time())
        address = socket.inet_aton(HOST)
        for _ in range(COOKIE_CLIENTS):
            client_cookie = rng.randbytes(8)
            full_cookies.append(client_cookie + maker.make(client_cookie, address, now_s))
    with open(path, "wb") as file:
        for key in rng.choices(keys, k=count):
            name = wire_name(f"_iroh.{encode_key(key)}.{ORIGIN}")
            cookie = rng.choice(full_cookies) if full_cookies else rng.randbytes(8)
            option = b"\x00\x0a" + len(cookie).to_bytes(2, "big") + cookie
            opt = b"\x00\x00\x29\x04\xd0" + bytes(4) + len(option).to_bytes(2, "big") + option
            query = b"\x00\x00\x01\x20\x00\x01" + bytes(4) + b"\x00\x01" + name + b"\x00\x10\x00\x01" + opt
            file.write(len(query).to_bytes(2, "big") + query)
    return Load(path, binary=True, rcodes=("NOERROR",) if secret else ("NOERROR", "YXRRSET"))


def rounds_of(servers: Sequence[Server], load: Load, seconds: int, rounds: int) -> dict[str, Figures]:
    """Warm up each server and run interleaved rounds. Return the medians by server name."""
    measured: dict[str, list[Figures]] = {server.name: [] for server in servers}
    for server in servers:
        dnsperf(server, load, 1)
    for _ in range(rounds):
        for server in servers:
            measured[server.name].append(dnsperf(server, load, seconds))
    return {name: medians(runs) for name, runs in measured.items()}


def medians(runs: Sequence[Figures]) -> Figures:
    return Figures(
        qps=median(run.qps for run in runs),
        cpu_us=median(run.cpu_us for run in runs),
        lost=median(run.lost for run in runs),
        p99_ms=median(run.p99_ms for run in runs),
    )


def report(name: str, ours: float, theirs: float, peer: str, digits: int) -> None:
    ratio = ratio_text(name, ours, theirs)
    print(
        f"bench: {name} aspen={ours:.{digits}f} peer={theirs:.{digits}f} ({peer}) ratio={ratio}",
        flush=True,
    )


def report_both(name: str, ours: Figures, theirs: Figures, peer: str) -> None:
    """Print the query rate and the CPU time per query."""
    report(f"{name}_qps", ours.qps, theirs.qps, peer, 0)
    report(f"{name}_cpu_us", ours.cpu_us, theirs.cpu_us, peer, 2)
