"""A node as a service: what it reports to its service manager (sd_notify(3)).

The node reports READY once it answers a DNS query on its own port. After that it sends the watchdog's
messages as long as DNS answers and its vital parts work: the writer thread, the UDP workers and the event
loop. If one of them stops, the messages stop, and the service manager restarts the node.
"""

from __future__ import annotations

import asyncio
import secrets
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

import structlog

from aspen import limits
from aspen.dns.text.inspect import read_reply
from aspen.dns.wire.message import SOA, build_query
from aspen.errors import DnsWireError
from aspen.node import Node
from aspen.systemd import Manager

log = structlog.get_logger("aspen.service")

_ROOT: Final = b"\0"
_MESSAGES_PER_LIMIT: Final = 3
"""One watchdog message may be late."""


async def answers_dns(address: tuple[str, int]) -> bool:
    """Whether a DNS query to this address is answered over UDP, even if it is refused."""
    host, port = address
    # A server bound to all addresses is asked on the machine's own.
    host = {"0.0.0.0": "127.0.0.1", "::": "::1", "": "127.0.0.1"}.get(host, host)  # noqa: S104 -- read only
    message_id = secrets.randbits(16)
    loop = asyncio.get_running_loop()
    with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.setblocking(False)
        try:
            sock.connect((host, port))
            sock.send(build_query(message_id, _ROOT, SOA))
            async with asyncio.timeout(limits.SERVICE_PROBE_MS / 1000):
                reply = await loop.sock_recv(sock, limits.DNS_UDP_EDNS_BYTES)
            return read_reply(reply).message_id == message_id
        except (OSError, TimeoutError, DnsWireError):
            return False


def status_line(node: Node) -> str:
    """The text that `systemctl status` shows."""
    told, health = node.view.status(), node.health.health()
    leader = "no leader is known" if not told.leader_id else f"leader is node {told.leader_id}"
    parts = [f"node {told.node_id}", told.role, leader, f"term {told.term}", f"applied {told.applied_index}"]
    return ", ".join(parts) + "".join(f"; {reason}" for reason in health.reasons)


@contextmanager
def patience(manager: Manager) -> Iterator[None]:
    """Ask for more time again and again, while the node starts or stops and its event loop runs."""
    if not manager.listens:
        yield
        return

    async def ask() -> None:
        for _ in range(limits.SERVICE_PATIENCE_MS // limits.SERVICE_EXTEND_MS):
            manager.extend(2 * limits.SERVICE_EXTEND_MS)
            await asyncio.sleep(limits.SERVICE_EXTEND_MS / 1000)

    task = asyncio.create_task(ask(), name="service manager's patience")
    try:
        yield
    finally:
        task.cancel()


async def out_of_cluster(node: Node) -> None:
    """Return when the node was removed from the cluster `NODE_REMOVED_MS` ago."""
    while node.consensus.driver.removal.removed_ms < limits.NODE_REMOVED_MS:  # noqa: ASYNC110 (time has no event)
        await asyncio.sleep(limits.SERVICE_STATUS_MS / 1000)


async def report(manager: Manager, node: Node) -> None:
    """Report that the node is ready, then that it works, until cancelled."""
    if not manager.listens:
        return
    with patience(manager):
        while not await _well(node):
            manager.status("starting: " + ("DNS doesn't answer yet" if node.health.alive else _why(node)))
            await asyncio.sleep(limits.SERVICE_PROBE_MS / 1000)
    manager.status(status_line(node))
    manager.ready()
    log.info("the service manager knows that this node is ready", watchdog_ms=manager.watchdog_ms)
    loop = asyncio.get_running_loop()
    due = loop.time()
    while True:
        if manager.watchdog_ms is not None and loop.time() >= due:
            due = loop.time() + manager.watchdog_ms / 1000 / _MESSAGES_PER_LIMIT
            if await _well(node):
                manager.alive()
            else:
                log.error("no sign of life to the service manager", reason=_why(node))
        manager.status(status_line(node))
        pause_s = limits.SERVICE_STATUS_MS / 1000
        if manager.watchdog_ms is not None:
            pause_s = min(pause_s, max(0.0, due - loop.time()))
        await asyncio.sleep(pause_s)


async def _well(node: Node) -> bool:
    return node.health.alive and (node.dns_address is None or await answers_dns(node.dns_address))


def _why(node: Node) -> str:
    reasons = [check.reason for check in node.health.vital() if check.reason]
    return "; ".join(reasons) or "DNS doesn't answer"
