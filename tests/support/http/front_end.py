"""Starts an in-process node with real front-end workers, and inspects them."""

import os
import socket
from contextlib import suppress
from pathlib import Path
from typing import Any

from aspen.base.cgroups import available_cores as available_cores
from aspen.config import HttpsConfig
from aspen.node import Node
from aspen.node.http import Http
from aspen.node.tls import EncryptedDns
from aspen.pkarr.front_end.supervisor import Supervisor
from tests.support.http.http_fakes import Connection
from tests.support.http.node_factory import NodeFactory
from tests.support.node_handle import NodeHandle
from tests.support.waiting import eventually


async def start_with_workers(
    nodes: NodeFactory, https: dict[str, Any] | None = None, http_workers: int = 1, **settings: Any
) -> NodeHandle:
    """Start a node with HTTPS and DoT, and wait until its workers have taken over the ports."""
    config = HttpsConfig(port=0, dot_port=0, domains=["localhost"], enable_doq=False, **(https or {}))
    node = await nodes.start(dns={"https_config": config}, http_workers=http_workers, **settings)
    await workers_ready(node.node)
    return node


async def workers_ready(node: Node) -> None:
    workers = _part(node, Http).workers
    await eventually(lambda: len(workers.reports) == workers.count)


def _part(node: Node, kind: type) -> Any:
    return next(part for part in node.parts.all if isinstance(part, kind))


def workers_of(node: NodeHandle) -> Supervisor:
    return _part(node.node, Http).workers


def dot_address(node: NodeHandle) -> tuple[str, int]:
    listener = _part(node.node, EncryptedDns).dot_listener
    return listener.acceptor.listening_sockets[0].getsockname()


def doq_address(node: NodeHandle) -> tuple[str, int]:
    _dot, doq = _part(node.node, EncryptedDns)._servers
    return doq._socket.getsockname()


def is_in_node(conn: Connection) -> bool:
    """Return True if this process, which runs the node, has the server's socket of a connection.

    Both ends are compared, because the kernel may give the same local port to clients of different servers.
    """
    ends = conn.writer.get_extra_info("sockname"), conn.writer.get_extra_info("peername")
    for path in list(Path("/proc/self/fd").iterdir()):
        if path.is_socket():
            with suppress(OSError), socket.socket(fileno=os.dup(int(path.name))) as sock:
                if (sock.getpeername(), sock.getsockname()) == ends:
                    return True
    return False
