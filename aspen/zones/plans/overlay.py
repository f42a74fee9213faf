"""A snapshot of the replica with the handlers that change it, in memory and without a network."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Collection, Mapping, Sequence
from typing import Final, NamedTuple, Self

from aspen.base import limits
from aspen.config import DnsServerConfig
from aspen.dns.answer.lookup import AnswerContext
from aspen.dns.answer.origin import with_stored_zones
from aspen.dns.client import PlainDns
from aspen.dns.wire.message import NS, SOA, TXT
from aspen.dns.wire.notification import NotifyTarget
from aspen.dns.zones.record_input import read_record
from aspen.dns.zones.rules import ZoneRecord
from aspen.dns.zones.zone import ZoneReader
from aspen.errors import HttpError
from aspen.http.server.routing import Router
from aspen.identity import Address
from aspen.state.commands import Command, Result, encode_command, validate_command
from aspen.state.key_encryption import KeyEncryptor
from aspen.state.machine import Machine
from aspen.state.ports import Consistency, Freshness
from aspen.state.settings import LmdbSettings
from aspen.state.store.environment import TableStore
from aspen.state.store.overlay import Layer, Overlay
from aspen.state.zone_cost import check_zone_cost
from aspen.state.zones.reader import LmdbZones
from aspen.state.zones.tsig_keys import TsigKeys
from aspen.zones.aliases.reader import Aliases
from aspen.zones.dnssec.admin import DnssecAdmin
from aspen.zones.dnssec.parent_checks import ServerChecker
from aspen.zones.dnssec.server_answers import ServerAnswer
from aspen.zones.edit.commit import ZoneCommitter
from aspen.zones.edit.views import ViewAdmin
from aspen.zones.forwarding.admin import ForwardAdmin
from aspen.zones.forwarding.routes import ForwardRoutes
from aspen.zones.lookup.audiences import Clients
from aspen.zones.routes.routes import ZoneRoutes
from aspen.zones.routes.source import SourceRoutes
from aspen.zones.routes.tsig_keys import add_tsig_keys
from aspen.zones.routes.views import ViewRoutes
from aspen.zones.secondary.transfer_client import IncomingTransfer, TransferClient
from aspen.zones.variants.intermediaries import Intermediaries

_TOO_LARGE: Final = (
    "the change is too large to plan: add fewer zones at a time, or first import and sign the largest one "
    "with `aspen zone import` and `aspen zone secure`"
)


class NodeFacts(NamedTuple):
    """What the handlers know about their node. The defaults suit a plan without one, and cause no warning."""

    encryptor: KeyEncryptor
    now_s: Callable[[], float] = time.time
    origins: Mapping[bytes, ZoneReader] = frozendict()
    served: AnswerContext | None = None
    config: DnsServerConfig = DnsServerConfig(forward_for=["0.0.0.0/0", "::/0"], alias_outside=True)
    is_member: Callable[[Address], bool] = lambda _: False
    intermediaries: Intermediaries = frozendict()


class PlanOverlay:
    """It is the `Proposer` of its own handlers, and applies their commands to `layer`."""

    def __init__(self, store: TableStore, layer: Layer, node: NodeFacts) -> None:
        self.node = node
        self._layer = layer
        self._store = Overlay(store, layer)
        self._machine = Machine(self._store)
        self._machine.begin(layer)
        self._applied_bytes = 0
        self.zones = LmdbZones(self._store)
        self.settings = LmdbSettings(self._store)
        self.aliases = Aliases(self.settings, self, self.served)
        keys = TsigKeys(self.settings)
        changes = ZoneCommitter(self, self.zones, node.encryptor, node.now_s, node.origins)
        checker = _SilentServers(PlainDns([]), keys=keys, now_s=node.now_s)
        self.dnssec = DnssecAdmin(changes, node.origins, checker, is_clock_settled=lambda: False)
        self.views = ViewAdmin(changes, node.intermediaries)
        self.forwards = ForwardAdmin(changes, node.config, node.is_member)

        self.router = router = Router()
        transfers = _EmptyTransfers(keys, node.now_s)
        ZoneRoutes(self, self.zones, keys, transfers, self.dnssec, self.aliases).add_routes(router)
        SourceRoutes(self.dnssec, self.aliases).add_routes(router)
        ViewRoutes(self.views, self, self.zones).add_routes(router)
        ForwardRoutes(self.forwards).add_routes(router)
        add_tsig_keys(router, self, keys)

    def served(self) -> AnswerContext:
        """Return what the node's DNS server would answer from."""
        context = self.node.served or Clients(self.zones).context
        origins = with_stored_zones(context.origins, self.zones)
        return context._replace(zones=self.zones, base_zones=self.zones, origins=origins)

    @property
    def is_full(self) -> bool:
        return self._applied_bytes > limits.PLAN_STORED_BYTES

    async def propose(self, command: Command) -> Result:
        validate_command(command)
        check_zone_cost(self._store, command)
        data = encode_command(command)
        self._applied_bytes += len(data)
        if self.is_full:
            raise HttpError(413, "too_large", _TOO_LARGE)
        index = 0  # The command is not in the Raft log.
        now_ms = int(self.node.now_s() * 1_000)
        return await asyncio.to_thread(self._machine.apply, self._layer, index, now_ms, data)

    async def barrier(self, consistency: Consistency) -> None:
        """The snapshot never changes."""

    def freshness(self) -> Freshness:
        return Freshness(applied_index=0, leader_id=0, last_contact_ms=0)


class _EmptyTransfers(TransferClient):
    def transfer(self, apex: bytes, primary: NotifyTarget, soa: ZoneRecord | None = None) -> IncomingTransfer:
        return _EmptyTransfer(self, apex, primary, soa)


class _EmptyTransfer(IncomingTransfer):
    """Delivers the least that a zone or a catalog can have."""

    async def __aenter__(self) -> Self:
        return self

    async def finish(self) -> None:
        pass

    async def batches(self) -> AsyncIterator[Sequence[ZoneRecord]]:
        records = (("@", SOA, "invalid. invalid. 1 1 1 1 1"), ("@", NS, "invalid."), ("version", TXT, "2"))
        yield [read_record(name, rrtype, 0, data, self.apex) for name, rrtype, data in records]


class _SilentServers(ServerChecker):
    """Answers the questions of a key rollover, which then waits."""

    async def query_parent_ds(self, apex: bytes, servers: Sequence[str]) -> list[ServerAnswer]:
        return []

    async def query_dnskeys(self, apex: bytes, names: Collection[bytes]) -> list[ServerAnswer]:
        return []

    async def query_dnskeys_at(self, apex: bytes, hosts: Mapping[bytes, Sequence[str]]) -> list[ServerAnswer]:
        return []

    async def query_serials(self, apex: bytes, target: NotifyTarget, *, is_public: bool) -> list[int] | None:
        return None
