"""Runs Apprise in a short-lived process (`aspen.cluster.notifications.worker`).

A thread wouldn't do. Loading Apprise's plugins would compete for the GIL for half a second, their memory
would never be returned, and a delivery that hangs couldn't be ended. Apprise's log, which can quote parts of
a URL, also stays out of the node's log in this way.
"""

from __future__ import annotations

import asyncio
import os
import sys
from asyncio.subprocess import DEVNULL, PIPE
from contextlib import suppress
from importlib.util import find_spec
from typing import Final

import msgspec

from aspen.cluster.notifications.core.messages import Message
from aspen.cluster.notifications.core.policy import Reach

NOT_INSTALLED: Final = "Apprise is missing on the node: install Aspen with the extra `notifications`"

# The processes that run Apprise at once, each with about 55 MiB, and how long one may take.
NOTIFICATION_SENDERS: Final = 2
NOTIFICATION_SEND_MS: Final = 30_000


_COMMAND: Final = (sys.executable, "-P", "-m", "aspen.cluster.notifications.worker")
"""`-P` keeps the working directory out of the import path."""


class Job(msgspec.Struct, frozen=True):
    url: str
    message: Message | None = None
    """Without a message, the URL is only checked."""


class Outcome(msgspec.Struct, frozen=True):
    service: str = ""
    failure: str | None = None
    """It never quotes the URL, or anything that the destination has sent."""
    reach: Reach = "nobody"


def is_installed() -> bool:
    return find_spec("apprise") is not None


class Sender:
    def __init__(self) -> None:
        self._slots = asyncio.Semaphore(NOTIFICATION_SENDERS)

    async def run(self, job: Job) -> Outcome:
        if not is_installed():
            return Outcome(failure=NOT_INSTALLED)
        try:
            async with self._slots, asyncio.timeout(NOTIFICATION_SEND_MS / 1_000):
                return await _run_worker(job)
        except TimeoutError:
            seconds = NOTIFICATION_SEND_MS // 1_000
            return Outcome(failure=f"Apprise didn't finish within {seconds} seconds", reach="unknown")
        except OSError as error:
            return Outcome(failure=f"Apprise couldn't be started: {error.strerror}")


async def _run_worker(job: Job) -> Outcome:
    # The worker needs the variables for proxies and certificates, but none of the node's secrets.
    environment = {name: value for name, value in os.environ.items() if not name.startswith("ASPEN_")}
    process = await asyncio.create_subprocess_exec(
        *_COMMAND, stdin=PIPE, stdout=PIPE, stderr=DEVNULL, env=environment
    )
    try:
        output, _ = await process.communicate(msgspec.json.encode(job))
    except asyncio.CancelledError:
        with suppress(ProcessLookupError):
            process.kill()
        await process.wait()
        raise
    if process.returncode:
        return Outcome(failure=f"Apprise ended with status {process.returncode}", reach="unknown")
    return msgspec.json.decode(output, type=Outcome)
