"""Reports a node's state to its service manager (sd_notify(3)).

The node reports READY once it answers DNS queries. It then sends watchdog keep-alives as long as it is not
stalled (see `watchdog.py`). If they stop, the service manager restarts the node.
"""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

import structlog

from aspen.base import limits
from aspen.base.systemd import ServiceManager
from aspen.cli.node.timeout_extension import extend_timeout
from aspen.cli.node.watchdog import StallDetector
from aspen.node import Node

log = structlog.get_logger("aspen.service")

# The status line is updated at this interval.
SERVICE_STATUS_MS: Final = 1_000

# A node that was removed, or whose disk is stalled, exits after this long even if its store hasn't closed.
# The stop timeouts of the systemd units, the Compose file and the Helm chart must be longer.
SHUTDOWN_FORCED_MS: Final = 20_000

# The process of a removed node exits after this long, unless the node has been added again.
NODE_REMOVED_MS: Final = 60_000


_KEEPALIVES_PER_TIMEOUT: Final = 3
"""With three keep-alives per timeout, one can be late without causing a restart."""


def status_line(node: Node) -> str:
    """Return the text that `systemctl status` shows."""
    status = node.status_source.status()
    health = node.health.health()
    leader = f"leader is node {status.leader_id}" if status.leader_id else "no leader is known"
    parts = [
        f"node {status.node_id}",
        status.role,
        leader,
        f"term {status.term}",
        f"applied {status.applied_index}",
    ]
    return ", ".join(parts) + "".join(f"; {reason}" for reason in health.reasons)


async def wait_until_removed(node: Node) -> None:
    """Return once `NODE_REMOVED_MS` have passed since this node learned that it was removed.

    A provisional removal is ignored. After `aspen cluster recover`, the recovered node tells all other
    members that they were removed. The recovery may have been a mistake, so those members keep running.
    """
    consensus = node.consensus
    removal = consensus.driver.removal
    while True:
        time_since_removal_ms = removal.removed_ms
        if not consensus.is_removal_provisional and time_since_removal_ms >= NODE_REMOVED_MS:
            return
        await asyncio.sleep(SERVICE_STATUS_MS / 1000)


@contextmanager
def exit_deadline(code: int) -> Iterator[None]:
    """End the process with `code` if the block takes longer than `SHUTDOWN_FORCED_MS`.

    A stalled disk can block the event loop too, so the timer is a thread. To the store, this is like a crash,
    which loses no acknowledged write.
    """

    def force_exit() -> None:
        log.error("node_exit_forced", reason="the node has not stopped in time: check its disk")
        os._exit(code)

    timer = threading.Timer(SHUTDOWN_FORCED_MS / 1_000, force_exit)
    timer.start()
    try:
        yield
    finally:
        timer.cancel()


async def report_to_manager(manager: ServiceManager, node: Node) -> None:
    """Report readiness, then send status updates and watchdog keep-alives until cancelled."""
    if not manager.is_connected:
        return
    detector = StallDetector(node)
    with extend_timeout(manager, limits.SERVICE_MAX_EXTENSION_MS):
        while (stall := await detector.check()) is not None:
            manager.set_status(f"starting: {stall}")
            await asyncio.sleep(limits.SERVICE_PROBE_RETRY_MS / 1000)
    manager.set_status(status_line(node))
    manager.notify_ready()
    log.info("service_ready", watchdog_ms=manager.watchdog_ms)
    async with asyncio.TaskGroup() as tasks:
        if manager.watchdog_ms is not None:
            tasks.create_task(_feed_watchdog(manager, manager.watchdog_ms, detector))
        while True:
            manager.set_status(status_line(node))
            await asyncio.sleep(SERVICE_STATUS_MS / 1000)


async def _feed_watchdog(manager: ServiceManager, watchdog_ms: int, detector: StallDetector) -> None:
    """Send keep-alives. A failed check is retried quickly, so only a lasting stall causes a restart."""
    interval_ms = watchdog_ms / _KEEPALIVES_PER_TIMEOUT
    previous_stall = None
    while True:
        stall = await detector.check()
        if stall is None:
            manager.notify_alive()
        elif stall != previous_stall:
            log.error("watchdog_keepalive_withheld", reason=stall)
        previous_stall = stall
        delay_ms = interval_ms if stall is None else limits.SERVICE_PROBE_RETRY_MS
        await asyncio.sleep(delay_ms / 1000)
