"""Compares key-value reads on one node with etcd: a stale GET, a linearizable GET and a scan of 100 keys.

Both servers have the same keys, and wrk requests JSON from them over HTTP/1.1 in alternating rounds. etcd's
equivalent of a stale read is a `serializable` read. Its JSON gateway is a proxy for its gRPC interface, which
would be cheaper to call directly. `cpu_us` is the server's CPU time per request.
"""

from __future__ import annotations

import argparse
import base64
import itertools
import json
import random
import sys
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path

from bench import load, peers
from bench.nodes import HOST, NodeProcess, running

CONNECTIONS = 16
KEYS = 2_000
PAGE = 100
BATCH = 100  # The number of keys written per request.
VALUE = bytes(range(100))


def make_key(number: int) -> bytes:
    return b"bench/%06d" % number


def b64(octets: bytes) -> str:
    return base64.b64encode(octets).decode()


def fill(node: NodeProcess, member: peers.EtcdMember) -> None:
    """Write the same keys to Aspen and etcd."""
    for first in range(0, KEYS, BATCH):
        pairs = [{"key": b64(make_key(n)), "value": b64(VALUE)} for n in range(first, first + BATCH)]
        node.request("POST", "/v1/kv", json.dumps({"pairs": pairs}).encode())
        member.request("/v3/kv/txn", {"success": [{"requestPut": pair} for pair in pairs]})


def repeating(requests: Sequence[bytes]) -> load.Maker:
    """Return a request generator that cycles through `requests`. Reads are safe to repeat."""

    def make(count: int) -> Iterator[bytes]:
        return itertools.islice(itertools.cycle(requests), count)

    return make


def bench(folder: Path, *, seconds: int, rounds: int) -> None:
    with (
        running(folder / "aspen", 1, own_sessions=False) as ours,
        peers.etcd(folder, 1) as etcd,
    ):
        node = ours.leader()
        fill(node, etcd)
        numbers = random.Random(1).sample(range(KEYS - PAGE), 1_000)

        def compare(name: str, paths: Sequence[str], ranges: Sequence[dict[str, object]]) -> None:
            gets = [load.http_request("GET", path, f"{HOST}:{node.http_port}", b"", "") for path in paths]
            host = f"{HOST}:{etcd.client_port}"
            posts = [
                load.http_request("POST", "/v3/kv/range", host, json.dumps(body).encode(), "application/json")
                for body in ranges
            ]
            sides = (
                load.Side("aspen", node.addr, repeating(gets), [node.pid]),
                load.Side("etcd", etcd.client_url, repeating(posts), [etcd.pid]),
            )
            aspen_result, etcd_result = load.compare(
                sides, folder, connections=CONNECTIONS, seconds=seconds, rounds=rounds
            )
            load.report(f"kv_{name}_rps", aspen_result.rps, etcd_result.rps, "etcd")
            load.report(f"kv_{name}_cpu_us", aspen_result.cpu_us, etcd_result.cpu_us, "etcd")

        for name, consistency, serializable in (
            ("get_stale", "stale", True),
            ("get_linearizable", "consistent", False),
        ):
            compare(
                name,
                [f"/v1/kv/{make_key(n).decode()}?consistency={consistency}" for n in numbers],
                [{"key": b64(make_key(n)), "serializable": serializable} for n in numbers],
            )
        end = b64(make_key(KEYS))
        compare(
            "scan_100_stale",
            [f"/v1/kv?consistency=stale&limit={PAGE}&start={make_key(n).decode()}" for n in numbers],
            [
                {"key": b64(make_key(n)), "range_end": end, "limit": PAGE, "serializable": True}
                for n in numbers
            ],
        )


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.kv", description=__doc__)
    parser.add_argument("--seconds", type=int, default=2, help="length of each run")
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    if not load.available() or not peers.etcd_available():
        print("# kv: needs wrk and etcd (Debian: apt-get install wrk etcd-server)", file=sys.stderr)
        return 1
    with tempfile.TemporaryDirectory(prefix="aspen-bench-") as folder:
        bench(Path(folder), seconds=options.seconds, rounds=options.rounds)
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
