"""Real nodes for DNS tests: with TLS listeners, or in early start."""

import socket
from contextlib import AsyncExitStack, asynccontextmanager

from aspen.base.systemd import NO_SOCKETS
from aspen.cluster.early_start import start_dns_early
from aspen.config import HttpsConfig
from aspen.errors import ConfigError
from tests.support.dns.dns_servers import publication
from tests.support.real_node import HOST, real_node


@asynccontextmanager
async def encrypted_node(folder, records, host=HOST):
    """Yield a node with HTTPS enabled, and its port for DNS over TLS and QUIC."""
    async with AsyncExitStack() as stack:
        while True:
            with socket.create_server((HOST, 0)) as free:
                port = free.getsockname()[1]
            dns = {"https_config": HttpsConfig(host=host, port=0, dot_port=port, doq_port=port)}
            try:
                node = await stack.enter_async_context(real_node(folder, dns=dns))
                break
            except ConfigError as error:
                if "in use" not in str(error):
                    raise
        await node.proposer.propose(publication(records))
        yield node, port


async def start_early_dns(config):
    """Start the DNS workers that answer from the store before the node is up. Return None without a
    cluster."""
    return await start_dns_early(config, NO_SOCKETS)
