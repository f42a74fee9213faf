"""Requests to a whole cluster, with or without an event loop.

A request that a node certainly did not carry out goes to the next one, with growing pauses, until the
deadline. A write of unknown outcome is sent again only if that is harmless: with an idempotency key (`once`),
or if its second execution changes nothing. Otherwise the caller gets the error, and the next request goes to
another node.
"""

from __future__ import annotations

import random
import time
from collections.abc import Mapping, Sequence
from typing import Final

from aspen import limits
from aspen.client.calls import HttpAnswer, KvCalls, NodeCalls, Query
from aspen.errors import ClientError, ClientOutcomeUnknown, ClientUnavailable, ConfigError
from aspen.operations import kv

_WITH_MIN_REVISION: Final = (kv.SCAN.path, kv.LEASES.path)
_FAILURES: Final = 3
"""More failures in a row than this don't count."""


class ClusterCalls(KvCalls):
    """The calls. A subclass waits in `pause`."""

    def __init__(
        self, nodes: Sequence[NodeCalls], timeout_ms: int = limits.CLIENT_REQUEST_MS, monotonic: bool = False
    ) -> None:
        """`timeout_ms` covers a call with all its tries. Raises `ConfigError`."""
        if not nodes:
            raise ConfigError("a client needs the address of a node, or of several")
        self._nodes = nodes
        self._timeout_s = timeout_ms / 1_000
        self._monotonic = monotonic
        self._at = 0
        self._failures = [0] * len(nodes)
        """Of each node, since its last answer."""
        self.revision = 0
        """The highest revision in any answer so far, of the history that the nodes have."""

    async def pause(self, seconds: float) -> None:
        raise NotImplementedError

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
    ) -> HttpAnswer:
        may_repeat = repeat or method == "GET" or kv.ONCE.name in (headers or {})
        monotonic = self._monotonic and method == "GET" and path.startswith(_WITH_MIN_REVISION)
        lacks_revision, consistency = False, dict[str, str]()
        deadline = time.monotonic() + (self._timeout_s if timeout_ms is None else timeout_ms / 1_000)
        pause_ms, tried = limits.CLIENT_RETRY_MIN_MS, 0
        unknown: ClientError | None = None
        while True:
            left_ms = int((deadline - time.monotonic()) * 1_000)
            at = self._at
            asked = {**(query or {}), **consistency}
            if monotonic and (seen := self.revision):
                asked["min_revision"] = str(seen)
            try:
                # A node may accept the connection and never answer: keep half the time for another.
                try_ms = max(left_ms // 2 if may_repeat and len(self._nodes) > 1 else left_ms, 1)
                answer = await self._nodes[at].ask(
                    method, path, asked, body=body, headers=headers, timeout_ms=try_ms
                )
            except ClientOutcomeUnknown as error:
                self._turn_from(at, silent=not error.status)
                if not may_repeat:
                    raise
                failure: ClientError = error
                unknown = error
            except ClientUnavailable as error:
                self._turn_from(at, silent=not error.status)
                failure = error
                lacks_revision |= error.code == "future_revision" and "min_revision" in asked
            except BaseException as error:
                if not isinstance(error, Exception):
                    self._turn_from(at)  # cancelled: the caller may have waited long enough for this node
                raise
            else:
                self.revision = max(self.revision, answer.revision)
                self._failures[at] = 0
                return answer
            tried += 1
            if tried % len(self._nodes) == 0:
                pause_s = random.uniform(0.5, 1.0) * pause_ms / 1_000  # noqa: S311  spreads load
                pause_ms = min(2 * pause_ms, limits.CLIENT_RETRY_MAX_MS)
                if not lacks_revision or "revision" in asked:
                    consistency = {}
                elif asked.get("consistency") == "stale":
                    consistency = {"consistency": "consistent"}  # the replica may only be behind
                elif self.revision >= seen:
                    # It has all writes of its cluster: the revision is of another history, such as that of a
                    # backup that was restored elsewhere.
                    self.revision = 0
                lacks_revision = False
            else:
                pause_s = 0.0
            if time.monotonic() + pause_s >= deadline:
                # An earlier try may yet take effect, whatever later ones were answered.
                raise unknown or failure
            await self.pause(pause_s)

    def _turn_from(self, at: int, *, silent: bool = False) -> None:
        """Ask another node from now on, unless a concurrent request has switched already."""
        if silent and len(self._nodes) > 1:
            self._nodes[at].end_streams()  # its watches would notice only after a longer silence
        self._failures[at] = min(self._failures[at] + 1, _FAILURES)
        if self._at == at and len(self._nodes) > 1:
            others = [(at + n) % len(self._nodes) for n in range(1, len(self._nodes))]
            # Two slow nodes must not send requests back to a silent one again and again.
            self._at = min(others, key=self._failures.__getitem__)
