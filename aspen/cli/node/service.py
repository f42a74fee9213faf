"""A node as a service: what it reports to its service manager (sd_notify(3)).

The node reports READY once it answers DNS. After that it sends the watchdog's messages unless it is stalled
(`watchdog.py`). If the messages stop, the service manager restarts the node.
"""

from __future__ import annotations

import asyncio
from typing import Final

import structlog

from aspen import limits
from aspen.base.systemd import Manager
from aspen.cli.node.timeout_extension import patience
from aspen.cli.node.watchdog import StallDetector
from aspen.node import Node

log = structlog.get_logger("aspen.service")

_MESSAGES_PER_LIMIT: Final = 3
"""One watchdog message may be late."""


def status_line(node: Node) -> str:
    """The text that `systemctl status` shows."""
    told, health = node.view.status(), node.health.health()
    leader = "no leader is known" if not told.leader_id else f"leader is node {told.leader_id}"
    parts = [f"node {told.node_id}", told.role, leader, f"term {told.term}", f"applied {told.applied_index}"]
    return ", ".join(parts) + "".join(f"; {reason}" for reason in health.reasons)


async def out_of_cluster(node: Node) -> None:
    """Return when the node was removed from the cluster `NODE_REMOVED_MS` ago, but not by a recovery."""
    consensus = node.consensus
    removal = consensus.driver.removal
    while consensus.is_removal_provisional or removal.removed_ms < limits.NODE_REMOVED_MS:  # noqa: ASYNC110 (time has no event)
        await asyncio.sleep(limits.SERVICE_STATUS_MS / 1000)


async def report(manager: Manager, node: Node) -> None:
    """Report that the node is ready, then that it works, until cancelled."""
    if not manager.listens:
        return
    detector = StallDetector(node)
    with patience(manager, limits.SERVICE_PATIENCE_MS):
        while (stall := await detector.stall()) is not None:
            manager.status(f"starting: {stall}")
            await asyncio.sleep(limits.SERVICE_PROBE_RETRY_MS / 1000)
    manager.status(status_line(node))
    manager.ready()
    log.info("the service manager knows that this node is ready", watchdog_ms=manager.watchdog_ms)
    async with asyncio.TaskGroup() as tasks:
        if manager.watchdog_ms is not None:
            tasks.create_task(_feed_watchdog(manager, manager.watchdog_ms, detector))
        while True:
            manager.status(status_line(node))
            await asyncio.sleep(limits.SERVICE_STATUS_MS / 1000)


async def _feed_watchdog(manager: Manager, watchdog_ms: int, detector: StallDetector) -> None:
    """A failed check is repeated soon, so only a stall that lasts for the rest of the limit is fatal."""
    interval_ms = watchdog_ms / _MESSAGES_PER_LIMIT
    previous = None
    while True:
        stall = await detector.stall()
        if stall is None:
            manager.alive()
        elif stall != previous:
            log.error("no sign of life to the service manager", reason=stall)
        previous = stall
        pause_ms = interval_ms if stall is None else limits.SERVICE_PROBE_RETRY_MS
        await asyncio.sleep(pause_ms / 1000)
