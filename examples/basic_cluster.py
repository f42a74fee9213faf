"""Embed a node, bootstrap a single-node cluster, read its state and shut down cleanly.

Run it: `python examples/basic_cluster.py`
"""

from __future__ import annotations

import asyncio
import logging
import secrets
import tempfile
from pathlib import Path

from aspen.api import ClusterNode, InitRequest, RaftControlClient
from aspen.config import ClusterBootstrapConfig, DnsServerConfig, IrohConfig
from aspen.node import bootstrap_node


async def main() -> None:
    with tempfile.TemporaryDirectory() as folder:
        config = ClusterBootstrapConfig(
            node_id=1,
            data_dir=Path(folder) / "node-1",
            cluster_secret=secrets.token_urlsafe(24),  # required; the same on all nodes of a cluster
            http_addr="127.0.0.1:0",  # port 0 selects any free port
            quic_port=0,
            dns_server=DnsServerConfig(enable=False),
            iroh=IrohConfig(enable_gossip=False, enable_mdns=False),
        )
        async with await bootstrap_node(config) as node:
            print("Node 1 has started")

            cluster = RaftControlClient(node)
            host, port = node.quic_address
            await cluster.init(InitRequest(initial_members=[ClusterNode(1, f"{host}:{port}")]))
            print("Bootstrapped a cluster with node 1 as its only member")

            state = await cluster.current_state()
            print(f"Members: {list(state.members)}; leader: node {state.leader_id} in term {state.term}")
        print("Node 1 has stopped")


if __name__ == "__main__":
    logging.basicConfig(level=logging.WARNING)  # The node logs through `logging`. INFO shows more.
    asyncio.run(main())
