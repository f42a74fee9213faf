"""Load generators: bursts of PUTs that record their acknowledgements, and background clients."""

import asyncio
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from http.client import HTTPException

import aiohttp

from tests.support.e2e.clients import Published, sign
from tests.support.e2e.cluster import NodeProcess
from tests.support.waiting import wait_until


@dataclass
class Outcome:
    """The results of a burst of PUTs."""

    acknowledged: list[Published] = field(default_factory=list)
    refused: list[tuple[int, str]] = field(default_factory=list)
    """The status and error code of each response other than 204."""


async def put_all(packets: Sequence[Published], nodes, *, kill_after=None, kill=None) -> Outcome:
    """PUT all packets concurrently across the nodes, and call `kill` after `kill_after` acknowledgements."""
    outcome = Outcome()

    async def put(session: aiohttp.ClientSession, packet: Published, node: NodeProcess) -> None:
        with suppress(aiohttp.ClientError, ConnectionError):  # the node died during the request
            async with session.put(node.addr + packet.path, data=packet.payload) as response:
                if response.status != 204:
                    is_json = response.content_type == "application/json"
                    error = (await response.json())["error"] if is_json else ""
                    outcome.refused.append((response.status, error))
                    return
            outcome.acknowledged.append(packet)
            if len(outcome.acknowledged) == kill_after:
                kill()

    connector = aiohttp.TCPConnector(limit=0)
    timeout = aiohttp.ClientTimeout(total=15)
    async with aiohttp.ClientSession(connector=connector, timeout=timeout) as session:
        await asyncio.gather(*(put(session, each, nodes[i % len(nodes)]) for i, each in enumerate(packets)))
    return outcome


async def missing_at(node: NodeProcess, packets: Sequence[Published]) -> list[Published]:
    """Return the packets that are missing from, or different in, this node's replica."""
    missing: list[Published] = []

    async def check(session: aiohttp.ClientSession, packet: Published) -> None:
        async with session.get(node.addr + packet.path) as response:
            if response.status != 200 or await response.read() != packet.payload:
                missing.append(packet)

    async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=32)) as session:
        await asyncio.gather(*(check(session, packet) for packet in packets))
    return missing


@contextmanager
def in_background(*jobs: Callable[[], object], pause_s: float = 0.0) -> Iterator[None]:
    """Call each job repeatedly in its own thread, ignoring connection errors."""

    def call(job: Callable[[], object], _number: int) -> None:
        with suppress(OSError, HTTPException):
            job()

    with ExitStack() as threads:
        for job in jobs:
            threads.enter_context(repeated(partial(call, job), pause_s))
        yield


def publish(node: NodeProcess, acknowledged: list[Published]) -> None:
    """PUT a packet under a new key."""
    packet = sign(f"number={len(acknowledged)}")
    if node.put(packet).status == 204:
        acknowledged.append(packet)


class Results(list):
    def wait_for_more(self, count: int) -> None:
        target = len(self) + count
        wait_until(lambda: len(self) >= target, f"{count} more results")


@contextmanager
def repeated(action: Callable[[int], object], pause_s: float = 0.02):
    """Call `action` with 0, 1, 2, … in a thread and collect the results. An exception fails the test."""
    results = Results()
    ended = threading.Event()

    def repeat() -> None:
        while not ended.wait(pause_s):
            results.append(action(len(results)))

    with ThreadPoolExecutor(1) as pool:
        repeating = pool.submit(repeat)
        try:
            yield results
        finally:
            ended.set()
            repeating.result()
