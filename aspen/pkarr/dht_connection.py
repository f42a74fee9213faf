"""Joins the DHT, and observes whether the client is connected to it.

To join, the client looks up its own ID with `find_node` (BEP 5), starting from its contacts and the bootstrap
nodes. The same lookup checks the connection after another lookup was inconclusive, or after a quiet period.
After each failure, the client looks up a different ID.

    CONNECTED ── an attempt fails ──▶ JOINING ── `_DHT_JOIN_ATTEMPTS` in a row have failed ──▶ UNREACHABLE

A client starts in `JOINING`, and a successful attempt leads to `CONNECTED` from any state. Lookups and
publications wait for that, and health reports `UNREACHABLE`.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Sequence
from enum import Enum, auto
from typing import Final

import structlog

from aspen.base import limits
from aspen.base.internal_errors import log_internal_error
from aspen.base.tasks import Tasks, wait_at_most
from aspen.identity import Address
from aspen.pkarr.core import krpc
from aspen.pkarr.core.dht_lookup import Lookup
from aspen.pkarr.dht_socket import DhtSocket, Search

log = structlog.get_logger("aspen.pkarr.dht")

# The DHT counts as unreachable after this many attempts to join have failed in a row.
_DHT_JOIN_ATTEMPTS: Final = 3

UNREACHABLE_HINT: Final = "check that the firewall lets IPv4 UDP out, and that the bootstrap nodes are up"

# The pause between two attempts to connect to the DHT.
DHT_JOIN_PAUSE_MS: Final = 500

# While the DHT is unreachable, the pause is longer by this time, unless a lookup is waiting.
DHT_REJOIN_MS: Final = 10_000

# The connection is checked if no lookup has confirmed it during a period of this length.
DHT_CHECK_MS: Final = 30_000

# The host names of the bootstrap nodes are resolved again after the first time, or the second if one failed.
DHT_BOOTSTRAP_MS: Final = 600_000
DHT_BOOTSTRAP_RETRY_MS: Final = 10_000


class DhtState(Enum):
    JOINING = auto()
    CONNECTED = auto()
    UNREACHABLE = auto()


class DhtConnection:
    def __init__(self, dht_socket: DhtSocket, bootstrap: Sequence[Address]) -> None:
        self.state = DhtState.JOINING
        self.failure = "no DHT node has responded yet"
        """Why the last attempt to join has failed."""
        self._socket = dht_socket
        self._failed_attempts = 0
        self._is_attempting = False
        self._is_confirmed = False
        """True if a lookup was conclusive since the last check was due."""
        self._attempt_wanted = asyncio.Event()
        self._next_outcome = asyncio.Event()
        self._bootstrap: dict[Address, list[Address]] = {name: [] for name in bootstrap}
        """The last known IP addresses of each bootstrap node."""
        self._resolving: asyncio.Task[None] | None = None
        self._resolve_at_s = 0.0
        self._tasks = Tasks()

    def start(self) -> None:
        self._tasks.start(self._maintain())

    async def close(self) -> None:
        await self._tasks.stop()

    async def join(self) -> bool:
        """Wait until the client is connected, or has failed to join once more. Return True if connected."""
        # An attempt that is already running may have sent its queries before the network returned.
        known_failures = self._failed_attempts + self._is_attempting
        while self.state is DhtState.JOINING or (
            self.state is DhtState.UNREACHABLE and self._failed_attempts <= known_failures
        ):
            self._attempt_wanted.set()
            await self._next_outcome.wait()
        return self.state is DhtState.CONNECTED

    async def wait_for(self, state: DhtState) -> None:
        """Wait until the client is in a state, however long that takes."""
        while self.state is not state:
            await self._next_outcome.wait()

    def observe(self, lookup: Lookup) -> None:
        """Take note of a lookup that has ended."""
        if lookup.is_conclusive:
            self._is_confirmed = True
        else:
            self._attempt_wanted.set()

    async def _maintain(self) -> None:
        while True:
            self._is_attempting = True
            try:
                await self._attempt()
            except Exception:
                log_internal_error(log, "dht_join_crashed")
            self._is_attempting = False
            self._attempt_wanted.clear()
            await asyncio.sleep(DHT_JOIN_PAUSE_MS / 1_000)
            if self.state is DhtState.UNREACHABLE:
                await wait_at_most(self._attempt_wanted.wait(), DHT_REJOIN_MS)
            elif self.state is DhtState.CONNECTED:
                await self._wait_for_doubt()

    async def _wait_for_doubt(self) -> None:
        """Wait until a lookup is inconclusive, or a whole period passes without a conclusive one."""
        self._is_confirmed = True
        while self._is_confirmed and not self._attempt_wanted.is_set():
            self._is_confirmed = False
            await wait_at_most(self._attempt_wanted.wait(), DHT_CHECK_MS)

    async def _attempt(self) -> None:
        """Join the DHT, or check the connection. Waiters go on as soon as enough nodes have responded."""
        is_check = self.state is DhtState.CONNECTED and len(self._socket.contacts) >= limits.DHT_SEEDS
        bootstrap = [] if is_check else await self._bootstrap_addresses()
        responders: set[Address] = set()

        def has_enough() -> bool:
            return len(responders.difference(bootstrap)) >= limits.DHT_ENOUGH_NODES

        def on_response(address: Address, _: krpc.DhtResponse) -> None:
            responders.add(address)
            if has_enough():
                self._record_success()

        now = asyncio.get_running_loop().time
        timeout_s = limits.DHT_LOOKUP_MS / 1_000
        target = self._socket.own_id
        if self._failed_attempts:  # In a small DHT, the same target would lead to the same silent nodes.
            target = krpc.target(target + str(self._failed_attempts).encode())
        search = Search(self._socket, target, on_response, bootstrap=bootstrap, finds_nodes=True)
        await search.run(now() + timeout_s, can_end_early=lambda: is_check and has_enough())
        if has_enough():
            return
        if not responders:
            has_addresses = bool(bootstrap or self._socket.contacts)
            self._record_failure("no DHT node responds" if has_addresses else "no bootstrap node resolves")
            return
        # These few nodes are either a tiny DHT, or bootstrap servers whose contacts are silent.
        probe = Search(self._socket, target)
        await probe.run(now() + timeout_s)
        if probe.lookup.is_conclusive:
            self._record_success()
        else:
            self._record_failure("too few DHT nodes respond")

    def _record_success(self) -> None:
        self._failed_attempts = 0
        self._enter(DhtState.CONNECTED)

    def _record_failure(self, reason: str) -> None:
        self.failure = reason
        self._failed_attempts += 1
        is_unreachable = self._failed_attempts >= _DHT_JOIN_ATTEMPTS
        self._enter(DhtState.UNREACHABLE if is_unreachable else DhtState.JOINING)

    def _enter(self, state: DhtState) -> None:
        self.state = state
        self._next_outcome.set()
        self._next_outcome = asyncio.Event()

    async def _bootstrap_addresses(self) -> list[Address]:
        """Return the addresses of the bootstrap nodes, and resolve their names again when that is due.

        DNS is often slow during an outage, so a client that has contacts doesn't wait for it.
        """
        is_due = asyncio.get_running_loop().time() >= self._resolve_at_s
        if self._resolving is None or (is_due and self._resolving.done()):
            self._resolving = self._tasks.start(self._resolve_all())
        if not self._socket.contacts:
            await self._resolving
        return [address for addresses in self._bootstrap.values() for address in addresses]

    async def _resolve_all(self) -> None:
        are_resolved = await asyncio.gather(*map(self._resolve, self._bootstrap))
        ttl_ms = DHT_BOOTSTRAP_MS if all(are_resolved) else DHT_BOOTSTRAP_RETRY_MS
        self._resolve_at_s = asyncio.get_running_loop().time() + ttl_ms / 1_000

    async def _resolve(self, name: Address) -> bool:
        loop = asyncio.get_running_loop()
        try:
            results = await loop.getaddrinfo(*name, family=socket.AF_INET, type=socket.SOCK_DGRAM)
        except OSError, UnicodeError:
            return False
        self._bootstrap[name] = [(str(sockaddr[0]), int(sockaddr[1])) for *_, sockaddr in results]
        return True
