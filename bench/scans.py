"""Measures a node's peak memory while many clients read the same keys at once, and whether DNS still answers.

    python -m bench.scans --clients 2000 --cgroup DIRECTORY

The directory is an unused memory cgroup (v1 or v2) that has the limit to test. Only the node runs in it.
"""

import argparse
import asyncio
import os
import resource
import secrets
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from pathlib import Path

import dns.exception
import dns.message
import dns.query

from aspen.client import NodeClient
from bench.nodes import HOST, free_port

MIB = 1_048_576


def peak_mib(cgroup: Path) -> int:
    file = next(filter(Path.exists, (cgroup / "memory.peak", cgroup / "memory.max_usage_in_bytes")))
    return int(file.read_text()) // MIB


def query_until(done: threading.Event, port: int) -> str:
    """Query the node 50 times a second, and return a summary."""
    latencies_s = []
    lost = 0
    while not done.wait(0.02):
        try:
            latencies_s.append(dns.query.udp(dns.message.make_query("aspen.test", "SOA"), HOST, 2, port).time)
        except dns.exception.Timeout:
            lost += 1
    return f"{len(latencies_s)} answered, {lost} lost, slowest {max(latencies_s, default=0) * 1_000:.0f} ms"


async def fetch(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, target: str) -> str:
    """Read and discard a response. Return its status, or `failed` if it is incomplete."""
    writer.write(f"GET {target} HTTP/1.1\r\nHost: {HOST}\r\nConnection: close\r\n\r\n".encode())
    try:
        head = (await reader.readuntil(b"\r\n\r\n")).decode()
        tail = b""
        size = 0
        while chunk := await reader.read(MIB):
            size += len(chunk)
            tail = (tail + chunk[-5:])[-5:]
    except ConnectionError, asyncio.IncompleteReadError:
        return "failed"
    finally:
        writer.close()
    is_complete = f"Content-Length: {size}\r\n" in head or tail == b"0\r\n\r\n"
    return head.split()[1] if is_complete else "failed"


async def measure(options: argparse.Namespace, http_port: int, dns_port: int) -> None:
    async with NodeClient(f"{HOST}:{http_port}") as client, asyncio.timeout(120):
        while not await client.ready():  # noqa: ASYNC110  the node is another process
            await asyncio.sleep(0.1)
        for number in range(options.keys):
            await client.kv_put(b"app/%d" % number, os.urandom(options.value_bytes))
    before_mib = peak_mib(options.cgroup)
    connections = [await asyncio.open_connection(HOST, http_port) for _ in range(options.clients)]
    done = threading.Event()
    queries = asyncio.create_task(asyncio.to_thread(query_until, done, dns_port))
    started_s = time.monotonic()
    try:
        statuses = Counter(await asyncio.gather(*(fetch(*each, options.target) for each in connections)))
    finally:
        done.set()
    print(f"responses: {dict(statuses)} in {time.monotonic() - started_s:.1f} s")
    print(f"peak memory: {peak_mib(options.cgroup)} MiB, from {before_mib} MiB")
    print(f"DNS: {await queries}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--cgroup", type=Path, required=True)
    parser.add_argument("--clients", type=int, default=200)
    parser.add_argument("--keys", type=int, default=1_000)
    parser.add_argument("--value-bytes", type=int, default=1_000)
    parser.add_argument("--target", default="/v1/kv?prefix=app/")
    options = parser.parse_args()
    _, file_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (file_limit, file_limit))
    http_port = free_port()
    dns_port = free_port()
    command = [str(Path(sys.executable).with_name("aspen")), "node", "run", "--init", "--disable-mdns"]
    command += ["--host", HOST, "--quic-port", "0", "--dns-port", str(dns_port)]
    command += ["--http-addr", f"{HOST}:{http_port}", "--log-level", "error"]
    with (
        tempfile.TemporaryDirectory() as data_dir,
        subprocess.Popen(
            [*command, "--data-dir", data_dir],
            env=os.environ | {"ASPEN_CLUSTER_SECRET": secrets.token_hex(32)},
        ) as node,
    ):
        try:
            (options.cgroup / "cgroup.procs").write_text(str(node.pid))
            asyncio.run(measure(options, http_port, dns_port))
        finally:
            node.terminate()


if __name__ == "__main__":
    main()
