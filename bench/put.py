"""Compares the write throughput and latency of Aspen and etcd, with one node and with three.

wrk sends PUTs with distinct keys over HTTP/1.1. Both systems run on the same cores and disk, and sync each
write before responding. Aspen receives packets like those of an iroh endpoint: about 200 bytes, including an
Ed25519 signature that it verifies. etcd receives values of the same size with 32-byte keys. Requests go to
the leader, except in the `follower` results, where a follower has to forward them.
"""

from __future__ import annotations

import argparse
import base64
import json
import os
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

from aspen.identity import Identity
from aspen.pkarr.core.packet import signable
from bench import load, peers
from bench.nodes import HOST, NodeProcess, now_us, running, sign

CONNECTIONS = 64
TEMPLATE = sign("relay=https://relay.example./")


def packets(node: NodeProcess | peers.IrohDnsServer) -> load.Maker:
    """Return a generator of packet PUTs, each with a new key."""
    host = f"{HOST}:{node.http_port}"
    template_label = TEMPLATE.z32.encode()
    template = TEMPLATE.payload[72:]
    assert template.count(template_label) == 1

    def make(count: int) -> Iterator[bytes]:
        for _ in range(count):
            identity = Identity.generate()
            z32 = identity.z32
            message = template.replace(template_label, z32.encode())
            timestamp_us = now_us()
            signature = identity.sign(signable(timestamp_us, message))
            body = signature + timestamp_us.to_bytes(8, "big") + message
            yield load.http_request("PUT", f"/pkarr/{z32}", host, body, "application/octet-stream")

    return make


def etcd_puts(member: peers.EtcdMember) -> load.Maker:
    """Return a generator of etcd puts, each with a new key and a random value the size of a packet."""
    host = f"{HOST}:{member.client_port}"
    size = len(TEMPLATE.payload)

    def make(count: int) -> Iterator[bytes]:
        for _ in range(count):
            document = {
                "key": base64.b64encode(os.urandom(32)).decode(),
                "value": base64.b64encode(os.urandom(size)).decode(),
            }
            yield load.http_request(
                "POST", "/v3/kv/put", host, json.dumps(document).encode(), "application/json"
            )

    return make


def bench(size: int, folder: Path, *, seconds: int, rounds: int) -> None:
    """Run all measurements for a cluster of `size` nodes."""
    name = f"put_{size}node"
    # Keep all nodes in one session, because the kernel would schedule each session as a separate group.
    with (
        running(folder / "aspen", size, own_sessions=False) as ours,
        peers.etcd(folder, size) as theirs,
    ):
        leader = ours.leader()
        pids = [node.pid for node in ours]
        targets = {name: (leader, theirs)}
        if size > 1:
            targets[f"{name}_follower"] = (ours.followers()[0], theirs.followers[0])
        for prefix, (node, member) in targets.items():
            sides = (
                load.Side("aspen", node.addr, packets(node), pids),
                load.Side("etcd", member.client_url, etcd_puts(member), theirs.cluster_pids),
            )
            for label, connections, figures in (
                (prefix, CONNECTIONS, ("rps", "cpu_us", "p50_ms", "p99_ms")),
                (f"{prefix}_lone", 1, ("p50_ms", "p99_ms")),
            ):
                aspen, etcd = load.compare(
                    sides, folder, connections=connections, seconds=seconds, rounds=rounds
                )
                for figure in figures:
                    load.report(f"{label}_{figure}", getattr(aspen, figure), getattr(etcd, figure), "etcd")


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.put", description=__doc__)
    parser.add_argument("--seconds", type=int, default=4, help="length of each run")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--sizes", default="1,3", help="cluster sizes, separated by commas")
    options = parser.parse_args()
    if not load.available() or not peers.etcd_available():
        print("# put: needs wrk and etcd (Debian: apt-get install wrk etcd-server)", file=sys.stderr)
        return 1
    for size in map(int, options.sizes.split(",")):
        with tempfile.TemporaryDirectory(prefix="aspen-bench-") as folder:
            bench(size, Path(folder), seconds=options.seconds, rounds=options.rounds)
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
