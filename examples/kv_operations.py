"""Write, read, scan and delete keys. All reads in this example are linearizable.

Run it: `python examples/kv_operations.py`
"""

from __future__ import annotations

import asyncio
import logging
import secrets
import tempfile
from pathlib import Path

from aspen.api import ClusterNode, InitRequest, KvClient, RaftControlClient, WriteCommand
from aspen.config import ClusterBootstrapConfig, DnsServerConfig, IrohConfig
from aspen.errors import KeyValueStoreError
from aspen.node import bootstrap_node


async def run_operations(kv: KvClient) -> None:
    await kv.write(WriteCommand.Set("app:name", "Aspen"))
    entry = await kv.read("app:name")
    print(f"app:name = {entry.value.decode()}")

    # Set several keys atomically, in one Raft log entry.
    await kv.write(
        WriteCommand.SetMulti({"config:timeout": "30", "config:retries": "3", "config:mode": "fast"})
    )
    page = await kv.scan("config:")
    for item in page.entries:
        print(f"{item.key.decode()} = {item.value.decode()}")

    # Each entry has a version, and the revisions at which it was created and last modified.
    await kv.write(WriteCommand.Set("app:name", "Aspen 2"))
    changed = await kv.read("app:name")
    print(f"app:name is at version {changed.version}: {changed.value.decode()}")

    await kv.write(WriteCommand.DeleteMulti(("config:timeout", "config:retries")))
    try:
        await kv.read("config:timeout")
    except KeyValueStoreError.NotFound:
        print("config:timeout has been deleted")


async def main() -> None:
    with tempfile.TemporaryDirectory() as folder:
        config = ClusterBootstrapConfig(
            node_id=1,
            data_dir=Path(folder) / "node-1",
            cluster_secret=secrets.token_urlsafe(24),
            http_addr="127.0.0.1:0",
            quic_port=0,
            dns_server=DnsServerConfig(enable=False),
            iroh=IrohConfig(enable_gossip=False, enable_mdns=False),
        )
        async with await bootstrap_node(config) as node:
            host, port = node.quic_address
            await RaftControlClient(node).init(InitRequest([ClusterNode(1, f"{host}:{port}")]))
            await run_operations(KvClient(node))


if __name__ == "__main__":
    logging.getLogger("aspen").addHandler(logging.NullHandler())  # Discard the node's log.
    asyncio.run(main())
