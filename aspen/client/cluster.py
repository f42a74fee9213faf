"""The asyncio client for a whole cluster. The retry rules are in `failover.py`."""

from __future__ import annotations

import asyncio
import random
import socket
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import AsyncExitStack, aclosing, suppress
from functools import partial
from typing import Final, Self

from aspen.base import limits
from aspen.base.happy_eyeballs import DIAL_NEXT_S, interleave_families
from aspen.base.tasks import Tasks, wait_at_most
from aspen.base.text import split_list, to_optional_bytes
from aspen.client.calls import NodeCalls, NodeUrl, parse_url
from aspen.client.failover import ClusterCalls, NodeChoice, addresses_in, has_name, starting_with
from aspen.client.follow import Follower, KvUpdate
from aspen.client.loop_thread import getaddrinfo
from aspen.client.node import ImpatientNodeClient, NodeClient, read_watch, report_stall, warn_about_watch
from aspen.client.timeouts import DEFAULT_TIMEOUT_MS
from aspen.errors import ClientCompacted, ClientUnavailable
from aspen.operations.kv_types import Changes

# If its client can fail over, a watch uses this idle timeout instead of `CLIENT_IDLE_TIMEOUT_MS`.
CLIENT_WATCH_IDLE_TIMEOUT_MS: Final = 20_000

# The failure of a node has its host name looked up again early, but not within this time of the last lookup.
CLIENT_LOOKUP_MIN_MS: Final = 1_000


class Client(ClusterCalls):
    """A key-value client for a cluster, which fails over between its nodes.

    Use it as an async context manager::

        async with Client("https://dns.example.com") as client:
            await client.kv_put(b"key", b"value")

    Each address of a host name counts as a node, and you can also list several URLs. A name is looked up
    again every 30 seconds, and when a node fails. If that fails, the client keeps the addresses it has.

    With `monotonic=True`, a read never returns an older state than an earlier read or write of this client,
    regardless of which node serves it.

    With `idempotent_writes=True`, each write gets an idempotency key, as in a block of `idempotent_writes()`.
    If a node fails during a write, the client then repeats it on another node, and it is applied only once.
    The exceptions are the import, copy and transfer of a zone, which the caller must repeat.
    """

    def __init__(
        self,
        addrs: str | Sequence[str],
        *,
        token: str | None = None,
        timeout_ms: int = DEFAULT_TIMEOUT_MS,
        monotonic: bool = False,
        idempotent_writes: bool = False,
    ) -> None:
        """Create a client. `timeout_ms` applies to a call including its retries.

        A timeout that you pass is a hard limit. The default is extended for a steady download.

        Addresses may be separated by commas, as in `ASPEN_ADDR`. Raises `ConfigError` for an invalid one.
        """
        listed = [ImpatientNodeClient(addr, token=token, timeout_ms=timeout_ms) for addr in split_list(addrs)]
        super().__init__(listed, timeout_ms, monotonic, idempotent_writes)
        self._look_ups: dict[NodeCalls, _LookUps] = {}
        self._stack = AsyncExitStack()

    async def __aenter__(self) -> Self:
        tasks = Tasks()
        for node in self._nodes.listed:
            await self._stack.enter_async_context(node)
            url = parse_url(str(node.base))
            if has_name(url):
                self._look_ups[node] = _LookUps(url, partial(self._nodes.set_addresses, node))
                tasks.start(self._look_ups[node].run())
        self._stack.push_async_callback(tasks.stop)
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._stack.aclose()
        if self._look_ups:  # The nodes of a name can't be opened again.
            self._look_ups = {}
            self._nodes = NodeChoice(self._nodes.listed)

    async def _wait_for_addresses(self, timeout_ms: int) -> None:
        look_ups = self._look_ups.get(self._nodes.current)
        if look_ups is not None:
            await wait_at_most(look_ups.has_tried.wait(), min(timeout_ms, limits.CLIENT_CONNECT_MS))

    def _fail_over(self, node: NodeCalls, *, is_unreachable: bool = False) -> None:
        super()._fail_over(node, is_unreachable=is_unreachable)
        for look_ups in self._look_ups.values():
            look_ups.is_wanted.set()

    async def pause(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def kv_follow(
        self, prefix: str | bytes = b"", *, key: str | bytes | None = None
    ) -> AsyncGenerator[KvUpdate]:
        """Yield the values under `prefix`, or of a single `key`: first as they are, then after each change.

        The first update arrives even if no key exists. A write that leaves all values as they were yields
        nothing. The keys of one write always change in the same update.

        While the cluster is unavailable, even at the start, this logs one warning and keeps trying. After an
        outage, a compaction or a restore from a backup, one update has all the differences. Other errors,
        such as a revoked token, are raised.

        All values are kept in memory. To see every single write instead, use `kv_watch`.
        """
        if prefix and key is not None:
            raise ValueError("pass either a prefix or a key, not both")
        follower = Follower(self, self._watch_once, prefix, to_optional_bytes(key, "a key"))
        async with aclosing(follower.updates(warn_about_watch)) as updates:
            async for update in updates:
                yield update

    async def _watch_once(
        self, prefix: str | bytes, key: bytes | None, start: int | None
    ) -> AsyncGenerator[Changes]:
        """Watch on one node. If it fails or stalls, switch to another and raise `ClientUnavailable`."""
        await self._wait_for_addresses(self._timeout_ms)
        node = self._nodes.current
        watch = read_watch(node, prefix, key, start, CLIENT_WATCH_IDLE_TIMEOUT_MS)
        try:
            async with aclosing(watch) as events:
                async for event in events:
                    if event.stalled:
                        raise ClientUnavailable(0, "unavailable", f"{node}: {event.stalled}")
                    if start is None or event.revision >= start - 1:  # Otherwise, the node is catching up.
                        self.revision = max(self.revision, event.revision)
                        yield event
            raise ClientUnavailable(0, "unreachable", f"{node} has ended the watch")
        except ClientUnavailable:
            self._fail_over(node)
            raise

    async def kv_watch(
        self, prefix: str | bytes = b"", *, key: str | bytes | None = None, start: int | None = None
    ) -> AsyncGenerator[Changes]:
        """Yield every change under `prefix`, or to a single `key`, exactly once and in order.

        The watch starts at revision `start` or, if that is None, when the iteration begins. A `Changes`
        object with no changes only reports progress. If a node fails, stops responding or is no longer
        current, the watch resumes on another node. If no node is current, it logs one warning and waits.

        Raises `ClientCompacted` if the nodes don't have the revision to resume from. Raises
        `ClientUnavailable` if no node responds within the client's `timeout_ms`. `kv_follow` outlasts both.
        """
        loop = asyncio.get_running_loop()
        backoff_ms = limits.CLIENT_RETRY_MIN_MS
        failed_attempts = 0
        failing_since = 0.0
        tried: set[NodeClient] = set()  # the nodes tried since the last event from a current node
        has_warned = False
        await self._wait_for_addresses(self._timeout_ms)
        while True:
            node = self._nodes.current
            watch = read_watch(node, prefix, key, start, CLIENT_WATCH_IDLE_TIMEOUT_MS)
            try:
                async with aclosing(watch):
                    async for event in watch:
                        failed_attempts = 0
                        backoff_ms = limits.CLIENT_RETRY_MIN_MS
                        # A node that is behind has changes too, so only a progress report vouches for it.
                        if not event.changes and not event.stalled:
                            self._nodes.note_response(node)
                            tried.clear()
                            has_warned = False
                        elif event.stalled and not has_warned and set(self._nodes.all) <= {*tried, node}:
                            report_stall(node, event)
                            has_warned = True
                        if start is not None and event.changes and event.revision < start:
                            continue  # These changes precede the revision that the watch resumes from.
                        start = event.revision + 1
                        self.revision = max(self.revision, event.revision)
                        yield event
                last_error = ClientUnavailable(0, "unreachable", "the watch ended")
            except ClientUnavailable as error:
                last_error = error
            tried.add(node)
            self._fail_over(node)
            if not failed_attempts:
                failing_since = loop.time()
            failed_attempts += 1
            node_count = len(self._nodes.all)
            if failed_attempts >= node_count and last_error.code == "future_revision":
                # The nodes have had a full round of attempts, and the last one hasn't reached the start
                # revision. Assume that the cluster has lost that revision, for example in a restore.
                raise ClientCompacted(last_error.status, last_error.code, str(last_error))
            # Give up only after every node has been tried, even if the first one used up the timeout.
            if failed_attempts > node_count and loop.time() - failing_since > self._timeout_ms / 1_000:
                raise last_error
            await asyncio.sleep(random.uniform(0.5, 1.0) * backoff_ms / 1_000)  # noqa: S311  jitter
            backoff_ms = min(2 * backoff_ms, limits.CLIENT_RETRY_MAX_MS)


class _LookUps:
    """Keeps looking up a host name in the background, so that no request waits for a slow name server."""

    def __init__(self, url: NodeUrl, on_addresses: Callable[[list[str]], None]) -> None:
        self._url = url
        self._on_addresses = on_addresses
        self.has_tried = asyncio.Event()
        self.is_wanted = asyncio.Event()

    async def run(self) -> None:
        while True:
            self.is_wanted.clear()
            with suppress(OSError):  # This includes a timeout.
                async with asyncio.timeout(limits.CLIENT_LOOKUP_MS / 1_000):
                    results = await getaddrinfo(self._url.host, self._url.tcp_port, type=socket.SOCK_STREAM)
                if ips := addresses_in(results):
                    self._on_addresses(await _reachable_first(ips, self._url.tcp_port))
            self.has_tried.set()
            await asyncio.sleep(CLIENT_LOOKUP_MIN_MS / 1_000)
            await wait_at_most(self.is_wanted.wait(), limits.CLIENT_LOOKUP_MS - CLIENT_LOOKUP_MIN_MS)


async def _reachable_first(ips: list[str], port: int) -> list[str]:
    """Start with the address that accepts a connection first, so that a dead one costs no timeout."""
    if len(ips) == 1:
        return ips

    async def dial(ip: str, delay_s: float) -> str:
        await asyncio.sleep(delay_s)
        transport, _ = await asyncio.get_running_loop().create_connection(asyncio.Protocol, ip, port)
        transport.close()
        return ip

    tasks = Tasks()
    in_turn = enumerate(interleave_families([(ip, port) for ip in ips]))
    attempts = [tasks.start(dial(ip, turn * DIAL_NEXT_S)) for turn, (ip, _) in in_turn]
    try:
        for attempt in asyncio.as_completed(attempts, timeout=limits.CLIENT_PROBE_MS / 1_000):
            with suppress(OSError):  # This includes the timeout.
                return starting_with(await attempt, ips)
        return ips
    finally:
        await tasks.stop()
