"""Failover between the nodes of a cluster, shared by all clients and by the commands.

Each address of a host name is a node of its own. The name is still used for TLS and the `Host` header. A
look-up replaces the name's nodes only if it finds addresses, because the cluster may be its own name server.
Until the first one does, the name is a single node, whose requests report why it can't be resolved.

If a node has definitely not executed a request, the request is retried on the next node. A write with an
unknown outcome is retried only if that is safe: it has an idempotency key, or executing it twice has no
further effect. Otherwise the caller gets the error.

`ClusterCalls` retries a single request, with exponential backoff, until the deadline. After any failure, its
next request goes to another node. `run_on_any` is for a command whose requests belong together: it reruns
them all on the next node, and tries each node once.

A long poll that moves to another node waits there only for the rest of its `wait_ms`.

For monotonic reads, the client sends the highest revision that it has seen as `min_revision`. A node that
doesn't have that revision responds with the error `future_revision`.
"""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from itertools import count
from typing import Any, Final, NamedTuple

from aspen.base import limits
from aspen.client.calls import CLIENT_BUSY, HttpResponse, KvCalls, NodeCalls, NodeUrl, Query, parse_url
from aspen.client.idempotency import KeySequence, hides_outcome, may_still_repeat, refuses_automatic_key
from aspen.client.timeouts import DEFAULT_TIMEOUT_MS, ExtensibleMs
from aspen.errors import ClientError, ClientOutcomeUnknown, ClientUnavailable, ConfigError
from aspen.operations import END_IF_STALLED, admin, idempotency, kv
from aspen.operations.idempotency import AUTOMATIC

_MAX_COUNTED_FAILURES: Final = 3
"""A node's count of consecutive failures is capped at this value."""


def has_name(url: NodeUrl) -> bool:
    """Return True if the URL may stand for several nodes. `localhost` has two addresses, but is one node."""
    is_address = ":" in url.host or url.host.replace(".", "").isdigit()
    return not is_address and url.host != "localhost"


def addresses_in(results: Sequence[tuple[Any, ...]]) -> list[str]:
    """Return the IP addresses in a result of `getaddrinfo`, except those that need an interface as well."""
    addresses = (address for *_, address in results)
    return list(dict.fromkeys(ip for ip, _port, *ipv6_fields in addresses if not any(ipv6_fields)))


def starting_with(first: str, ips: Sequence[str]) -> list[str]:
    """Order addresses after `first` has accepted a connection. The other family may have no working route."""
    return sorted(ips, key=lambda ip: (ip != first, (":" in ip) != (":" in first)))


class Target(NamedTuple):
    """A node: a URL, and which address of its host name to connect to."""

    addr: str
    ip: str | None = None


async def probe(client: NodeCalls) -> None:
    """Raise `ClientUnavailable` unless the server answers promptly, with any status."""
    path = parse_url(str(client.base)).path + admin.HEALTHZ.path
    await client.exchange("GET", path, query=None, body=None, headers=None, timeout_ms=limits.CLIENT_PROBE_MS)


async def run_on_any[C: NodeCalls, T](
    targets: list[Target],
    open_client: Callable[[Target], AbstractAsyncContextManager[C]],
    action: Callable[[C], Awaitable[T]],
    keys: KeySequence,
    *,
    repeatable: bool = False,
) -> T:
    """Rerun the action on the next node if it has sent no write, or one with a key and no known outcome.

    The rerun must send the same request. So give each write an action of its own, and make the reads that it
    depends on in an earlier one. A `repeatable` action can safely run twice without an idempotency key, so it
    moves on after any outage.

    A node that fails moves to the end of `targets`, so that later actions don't wait for it again.
    """
    answered = keys.answered
    failures: list[ClientError] = []
    for target in tuple(targets):
        async with open_client(target) as client:
            try:
                return await action(client)
            except ClientError as error:
                if repeatable:
                    moves_on = isinstance(error, ClientUnavailable | ClientOutcomeUnknown)
                else:
                    moves_on = keys.answered == answered and _may_rerun(error, client, keys)
                if not moves_on:
                    raise
                keys.rewind(error)
                failures.append(error)
        targets[:] = [*targets[1:], target]
    raise keys.unresolved or _all_unavailable(failures)


def _may_rerun(error: ClientError, client: NodeCalls, keys: KeySequence) -> bool:
    """Return True if the action that raised `error` can't apply a write twice by running again."""
    has_key = isinstance(error, ClientOutcomeUnknown) and error.idempotency_key is not None
    is_unsent = isinstance(error, ClientUnavailable) and not client.has_written
    return has_key or is_unsent or keys.unresolved is not None


def _all_unavailable(failures: Sequence[ClientError]) -> ClientError:
    if len(failures) == 1:
        return failures[0]
    reasons = "; ".join(str(failure) for failure in failures)
    return ClientUnavailable(failures[-1].status, failures[-1].code, reasons)


class NodeChoice[N: NodeCalls]:
    """The nodes of a client, and the choice of the one that receives the next request."""

    def __init__(self, listed: Sequence[N]) -> None:
        """Raises `ConfigError` if `listed` is empty."""
        if not listed:
            raise ConfigError("a client needs the address of at least one node")
        self.listed = listed
        self.all = list(listed)
        self.current = listed[0]
        self._by_listed = {node: [node] for node in listed}
        self._failures: dict[N, tuple[int, int]] = {}
        """For each node that has failed since its last response: how often, and when in `_order`."""
        self._order = count()

    def set_addresses(self, listed: N, ips: Sequence[str]) -> None:
        """Replace the nodes of a name. Requests and watches that are under way stay where they are."""
        known = {node.ip: node for node in self._by_listed[listed]}
        self._by_listed[listed] = [known.get(ip) or listed._at(ip) for ip in ips]
        self.all = [node for nodes in self._by_listed.values() for node in nodes]
        self._failures = {node: self._failures[node] for node in self.all if node in self._failures}
        if self.current not in self.all:
            self.current = self._by_listed[listed][0]

    def note_response(self, node: N) -> None:
        self._failures.pop(node, None)

    def note_failure(self, node: N) -> None:
        """Switch to another node, unless a concurrent request already has."""
        failures, _when = self._failures.get(node, (0, 0))
        self._failures[node] = (min(failures + 1, _MAX_COUNTED_FAILURES), next(self._order))
        if node is self.current:
            # Prefer the node with the fewest failures. Simply taking the next node could mean switching to a
            # dead node every time a slow node times out.
            others = (other for other in self.all if other is not node)
            self.current = min(others, key=lambda other: self._failures.get(other, (0, 0)), default=node)


class ClusterCalls(KvCalls):
    """The key-value operations, with failover. A subclass implements `pause`."""

    def __init__(
        self,
        nodes: Sequence[NodeCalls],
        timeout_ms: int = DEFAULT_TIMEOUT_MS,
        monotonic: bool = False,
        idempotent_writes: bool = False,
    ) -> None:
        """`timeout_ms` applies to a call including its retries. Raises `ConfigError` if `nodes` is empty."""
        self._nodes: NodeChoice[Any] = NodeChoice(nodes)
        self._timeout_ms = timeout_ms
        self._monotonic = monotonic
        self._has_automatic_keys = idempotent_writes
        self.revision = 0
        """The highest revision seen in any response. It is reset to 0 if the cluster turns out not to have
        that revision, for example after a restore from a backup."""

    async def pause(self, seconds: float) -> None:
        """Sleep between two attempts."""
        raise NotImplementedError

    async def _wait_for_addresses(self, timeout_ms: int) -> None:
        """Wait for the first look-up, in a client that resolves names in the background."""

    async def call(
        self,
        method: str,
        path: str,
        query: Query | None = None,
        *,
        body: bytes | None = None,
        headers: Mapping[str, str] | None = None,
        repeat: bool = False,
        timeout_ms: int | None = None,
    ) -> HttpResponse:
        # `repeat` means that the caller considers it safe to execute the request twice.
        is_harmless = repeat or method == "GET"
        headers = dict(headers or {})
        may_repeat = is_harmless or idempotency.KEY.name in headers
        has_automatic_key = AUTOMATIC in headers
        started_s = time.monotonic()
        is_monotonic_read = self._monotonic and method == "GET" and _takes_min_revision(path)
        timeout_ms = self._timeout_ms if timeout_ms is None else timeout_ms
        timeout_s = timeout_ms / 1_000
        deadline = started_s + timeout_s
        backoff_ms = limits.CLIENT_RETRY_MIN_MS
        attempts = 0
        is_revision_missing = False  # True if a node in this round of attempts lacked `min_revision`
        consistency_override: dict[str, str] = {}
        unknown_outcome_error: ClientError | None = None
        wait_ms = _requested_wait_ms(query)
        if wait_ms:
            headers[END_IF_STALLED.name] = "true"
        await self._wait_for_addresses(timeout_ms // 2)
        wait_ends_at = time.monotonic() + wait_ms / 1_000
        while True:
            remaining_ms = int((deadline - time.monotonic()) * 1_000)
            # An automatic key must not cost a slow write any time, so its repeats get a timeout of their own.
            gets_all_time = AUTOMATIC in headers and not is_harmless
            if may_repeat and not gets_all_time:
                # A node may hang or vanish, so save half of the time. Even with one address, a load balancer
                # may take the next connection to another node.
                # The wait of a long poll is no sign of a hang, so it isn't halved.
                remaining_ms -= max(remaining_ms - wait_ms, 0) // 2
            attempt_ms = max(remaining_ms, 1)
            if isinstance(timeout_ms, ExtensibleMs):
                attempt_ms = ExtensibleMs(attempt_ms)
            node: NodeCalls = self._nodes.current
            parameters = {**(query or {}), **consistency_override}
            if attempts and _requested_wait_ms(query):
                parameters["wait_ms"] = str(wait_ms)
            min_revision = self.revision
            if is_monotonic_read and min_revision:
                parameters["min_revision"] = str(min_revision)
            try:
                response = await node.request(
                    method, path, parameters, body=body, headers=headers, timeout_ms=attempt_ms
                )
            except ClientOutcomeUnknown as error:
                self._fail_over(node, is_unreachable=error.status == 0)  # Status 0 means no response.
                if not may_repeat:
                    raise
                last_error: ClientError = error
                unknown_outcome_error = error
                if gets_all_time:
                    deadline = time.monotonic() + timeout_s
                headers.pop(AUTOMATIC, None)  # The write can no longer do without its key.
            except ClientUnavailable as error:
                if refuses_automatic_key(error, headers):
                    raise
                self._fail_over(node, is_unreachable=error.status == 0 and error.code != CLIENT_BUSY)
                last_error = error
                if error.code == "future_revision" and "min_revision" in parameters:
                    is_revision_missing = True
            except ClientError as error:
                if has_automatic_key and unknown_outcome_error is not None and hides_outcome(error):
                    raise unknown_outcome_error from error
                raise
            except BaseException as error:
                is_cancelled = not isinstance(error, Exception)
                if is_cancelled:
                    self._fail_over(node)  # The caller may have given up because this node was too slow.
                raise
            else:
                self.revision = max(self.revision, response.revision)
                self._nodes.note_response(node)
                return response
            attempts += 1
            pause_s = 0.0
            if attempts % len(self._nodes.all) == 0:  # back off after each round of attempts
                import random  # Most commands never wait.

                pause_s = random.uniform(0.5, 1.0) * backoff_ms / 1_000  # noqa: S311  jitter
                backoff_ms = min(2 * backoff_ms, limits.CLIENT_RETRY_MAX_MS)
                # Decide how to continue if a node lacked a revision in this round.
                if not is_revision_missing or "revision" in parameters:
                    # Use the caller's consistency level. If the caller requested a specific `revision`, that
                    # revision may be the missing one, so the error says nothing about `min_revision`.
                    consistency_override = {}
                elif parameters.get("consistency") == "stale":
                    # The replicas may just be lagging, so try a linearizable read in the next round.
                    consistency_override = {"consistency": "consistent"}
                elif self.revision >= min_revision:
                    # Even a linearizable read didn't reach `min_revision`, so the cluster has lost it, for
                    # example in a restore from a backup. Stop requiring that revision. The condition above
                    # is false only if a concurrent request has already reset `self.revision`.
                    self.revision = 0
                is_revision_missing = False
            if time.monotonic() + pause_s >= deadline:
                # If an earlier attempt had an unknown outcome, report that. The write may still take effect.
                raise unknown_outcome_error or last_error
            if unknown_outcome_error is not None and not (is_harmless or may_still_repeat(started_s)):
                raise unknown_outcome_error
            await self.pause(pause_s)
            wait_ms = max(int((wait_ends_at - time.monotonic()) * 1_000), 0)

    def _fail_over(self, node: NodeCalls, *, is_unreachable: bool = False) -> None:
        if is_unreachable:
            node.end_streams()  # Otherwise its watches would fail over only after their longer timeout.
        self._nodes.note_failure(node)


async def responsive_node(client: NodeCalls | ClusterCalls) -> NodeCalls:
    """Switch to a node that responds, and return it. A stream or a long job needs that before it starts."""
    if not isinstance(client, ClusterCalls):
        return client
    await client.call("GET", admin.HEALTHZ.path)
    node: NodeCalls = client._nodes.current
    return node


def _takes_min_revision(path: str) -> bool:
    return path.startswith((kv.SCAN.path, kv.LEASES.path))


def _requested_wait_ms(query: Query | None) -> int:
    """Return how long a node may hold a request. An invalid value counts as 0, and the node rejects it."""
    text = (query or {}).get("wait_ms", "")
    return int(text) if text.isascii() and text.isdigit() else 0
