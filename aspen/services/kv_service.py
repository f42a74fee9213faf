"""Assembles a node's key-value store: readers, watches, lease expiry, HTTP routes."""

from __future__ import annotations

from aspen.http.kv.routes import KvRoutes
from aspen.http.kv.services import ServiceRoutes
from aspen.http.kv.watches import WatchHub
from aspen.http.server.routing import Router
from aspen.raft.core.ports import Clock
from aspen.state.kv.leases import LmdbLeases
from aspen.state.kv.reader import LmdbKv
from aspen.state.lease_expiry import LeaseExpiry
from aspen.state.ports import Proposer
from aspen.state.store.environment import TableStore


class KvService:
    """Call `wake` when the replica has changed; give `expiry` to the housekeeper."""

    def __init__(self, store: TableStore, proposer: Proposer, clock: Clock) -> None:
        self.reader = LmdbKv(store)
        self.leases = LmdbLeases(store)
        self.hub = WatchHub(self.reader)
        self.expiry = LeaseExpiry(self.leases, proposer)
        self.wake = self.hub.wake
        self._proposer = proposer
        self._clock = clock

    def add_routes(self, admin: Router) -> None:
        KvRoutes(self._proposer, self.reader, self.leases, self.hub, self._clock.wall_ms).add_routes(admin)
        services = ServiceRoutes(self._proposer, self.reader, self.leases, self.hub, self._clock.monotonic_ms)
        services.add_routes(admin)
