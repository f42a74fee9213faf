"""Answers a message from the reply cache, or else with the pipeline.

Each process has one `Responder`, which all of its transports share. They add their own framing, cookies and
padding afterwards. The responder observes most changes by itself, at the start of each batch of queries.
Only packets and settings have no cheap version, so it either reads them again or is told (see `Changes`).

The pipeline answers the queries that need a read barrier, and those for zones while the node is behind.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum
from typing import Final

from aspen.base import limits
from aspen.base.native import i64
from aspen.dns.answer.client_subnet import SUBNET_OPTION, add_subnet, parse_subnet
from aspen.dns.answer.lookup import AnswerContext
from aspen.dns.answer.respond import DnsTransport, Reply, Request, answer, answer_request, size_limit
from aspen.dns.answer.service_names import ServiceNames
from aspen.dns.answer.views import NO_VIEWS, Subnet
from aspen.dns.cache.dependencies import Changes, Reads, TrackedKeys, TrackedPackets, TrackedRegistry
from aspen.dns.cache.groups import Landmarks, NameGroups
from aspen.dns.cache.replies import Lookup, ReplyCache
from aspen.dns.wire.message import EXPIRE_OPTION, FLAG_RD, FLAGS_OFFSET, ID_BYTES, NSID_OPTION, Query
from aspen.dns.wire.name import HEADER_BYTES
from aspen.errors import DnsWireError, NetworkError

# The maximum number of Client Subnet options whose views are remembered.
_DNS_CACHED_SUBNETS: Final = 4_096

_SHAPE_BYTES: Final = 8

# The maximum number of zones and parent names that the reply cache remembers. A zone counts twice.
DNS_ZONE_LOOKUPS: Final = 24_576


class Outcome(Enum):
    """How the last message was answered."""

    CACHED = 0
    LOOKED_UP = 1
    OMITS_INSTANCES = 2
    """The reply is the truncated answer for a service."""
    NEEDS_BARRIER = 3
    """The reply must not be sent. The query has to be answered again after a read barrier."""
    NEEDS_RESOLVER = 4
    """The reply must not be sent, because a resolver has to complete it."""


class Responder:
    """Call `answer` for each message of a batch, and then `end_batch`, without yielding in between."""

    def __init__(
        self,
        context: AnswerContext,
        *,
        is_notified: bool = False,
        extra_bytes: Callable[[], int] | None = None,
    ) -> None:
        """Set `is_notified` if the caller reports packets and settings to `changes`.

        Otherwise, each batch reads those that it needs. Without a view source in `context`, no zone may be
        created or deleted. `extra_bytes` says how far the cache may currently exceed its usual size.
        """
        self.context = context
        self.changes = Changes()
        self.cache = ReplyCache(context, self.changes)
        self.outcome = Outcome.LOOKED_UP
        self.view_table = NO_VIEWS
        """The views with which the last batch was answered."""
        self.epoch = 0
        """Changes with the first batch that sees other zones, views, origins or members."""
        self._is_notified = is_notified
        self._extra_bytes = extra_bytes
        self._is_in_batch = False
        self._allowed_clients = context.policy.allowed_clients
        self._subnet_clients = context.policy.subnet_clients
        self._inside = context.policy.inside
        self._reads: Reads = {}
        self._groups: dict[int, NameGroups] = {}
        """Keyed by the numbers from `_number_of`."""
        self._landmarks = Landmarks(context)
        self._subnets: dict[bytes, tuple[int, bytes]] = {}
        """The number from `_number_of` and the option to echo, for each recent Client Subnet option."""
        self._last_shape_number: i64 = 0
        self._last_shape = b""
        self._circumstances: object = None
        self._zones_version: object = None
        self._governing_settings: object = None

    def use_context(self, context: AnswerContext) -> None:
        """Switch to the result of `with_settings`, and forget all replies. Call this between batches."""
        self.context = context
        self.cache.entries.clear()
        self.cache = ReplyCache(context, self.changes)
        self._allowed_clients = context.policy.allowed_clients
        self._subnet_clients = context.policy.subnet_clients
        self._inside = context.policy.inside
        self._zones_version = None
        self._circumstances = None  # This makes the next batch clear the rest.

    # --- batches ------------------------------------------------------------------------------

    def _begin_batch(self) -> None:
        """Take the snapshot from which zones are read, and notice what has changed since the last one."""
        context = self.context
        status = context.status
        source = context.view_source
        changes = self.changes
        changes.now += 1
        if not self._is_notified:
            changes.expire()
        if source is not None:
            self.view_table = source.begin()
        self._is_in_batch = True

        zones_version = (changes.now if source is None else source.zones_version, status.origins_version)
        if zones_version != self._zones_version:
            self._zones_version = zones_version
            self._governing_settings = [origin.governing_settings for origin in context.origins.values()]
            changes.zones_at = changes.now
            self.epoch += 1
        # These rarely change, and can affect any reply.
        circumstances = (
            self.view_table,
            self._governing_settings,
            status.staleness,
            status.is_behind,
            context.members.nodes,
            context.online.zones,
        )
        # If the clock was set back, online signatures may not be valid yet.
        if circumstances != self._circumstances or status.now_s < self.cache.now_s:
            self._clear()
        self._circumstances = circumstances
        self.cache.now_s = status.now_s

    def end_batch(self) -> None:
        """Release the snapshot, which would keep LMDB from reusing pages."""
        source = self.context.view_source
        if self._is_in_batch and source is not None:
            source.end()
        self._is_in_batch = False

    def _clear(self) -> None:
        self.epoch += 1
        self.cache.entries.clear()
        self._subnets.clear()
        self._groups.clear()
        self._landmarks = Landmarks(self.context.seen_by(()))

    def _forget_names(self) -> None:
        self._landmarks.remembered = 0
        for groups in self._groups.values():
            groups.clear()

    # --- single messages ----------------------------------------------------------------------

    def answer(
        self,
        message_untrusted: bytes,
        query: Query | None,
        transport: DnsTransport,
        client: bytes,
        has_upstream: bool = False,
        cookie_bytes: int = 0,
    ) -> bytes | None:
        """Like `respond.answer`, but return only the message, and set `outcome`.

        `query` is the result of `parse_ordinary_query` for the message.
        """
        message = message_untrusted
        if not self._is_in_batch:
            self._begin_batch()
        if query is None or (self._allowed_clients is not None and client not in self._allowed_clients):
            return self._answer_uncached(message, transport, client, has_upstream, cookie_bytes)
        try:
            views, subnet_option = self._select_views(query, client)
        except DnsWireError:
            return self._answer_uncached(message, transport, client, has_upstream, cookie_bytes)
        limit = size_limit(query.edns, transport)
        reserved_bytes = cookie_bytes + len(subnet_option)
        shape = self._shape(message, query, views, limit, has_upstream)
        name_key = query.name + shape
        lookup: Lookup | None = None
        try:
            entry = self.cache.get(name_key, client)
            if entry is None:
                lookup = Lookup(query, shape, name_key, client, self._groups_for(views))
                entry = self.cache.find_by_group(lookup)
        except NetworkError:  # The pipeline turns this error into SERVFAIL.
            entry = None
        if entry is None or query.question_end + len(entry.sections) + reserved_bytes > limit:
            request = Request(message, query, transport, client, has_upstream, reserved_bytes)
            lookup = lookup or Lookup(query, shape, name_key, client, self._groups_for(views))
            reply = self._run_pipeline(request, lookup)
        else:
            self.outcome = Outcome.CACHED if lookup is None or lookup.is_hit else Outcome.LOOKED_UP
            sections = entry.sections
            if entry.turns:
                sections = entry.sections_at(self.context.rotation.next_index(entry.turns))
            question = message[HEADER_BYTES : query.question_end]
            reply = b"%b%b%b%b" % (message[:ID_BYTES], entry.header, question, sections)
        return add_subnet(reply, subnet_option, limit) if subnet_option else reply

    def _select_views(self, query: Query, client: bytes) -> tuple[int, bytes]:
        """Return `_number_of` a query's client, and the option to echo if its subnet has selected them.

        Raises `DnsWireError` if that option is malformed.
        """
        trusted = self._subnet_clients
        data = None if trusted is None or query.edns is None else query.edns.option(SUBNET_OPTION)
        if data is None or trusted is None or client not in trusted:
            return self._number_of(client, None), b""
        if data not in self._subnets:
            if len(self._subnets) >= _DNS_CACHED_SUBNETS:
                self._subnets.clear()
            client_subnet = parse_subnet(data)
            subnet = client_subnet.subnet
            self._subnets[data] = (
                self._number_of(client, subnet),
                client_subnet.encode(self._inside.scope_bits(self.view_table, subnet)),
            )
        return self._subnets[data]

    def _number_of(self, client: bytes, subnet: Subnet | None) -> int:
        """Return the number of a client's views, followed by a bit that is set if the client is inside."""
        table = self.view_table
        number = table.number_of(client) if subnet is None else table.number_of_subnet(subnet)
        is_inside = self._inside.has(table, table.selections[number], client, subnet)
        return 2 * number + (1 if is_inside else 0)

    def _shape(self, message: bytes, query: Query, views: i64, limit: i64, has_upstream: bool) -> bytes:
        """Encode everything that a reply depends on, apart from the name and the client's address."""
        flags: i64 = message[FLAGS_OFFSET] & FLAG_RD | has_upstream << 1 | query.is_lower_case << 2
        edns = query.edns
        if edns is not None:
            flags |= 1 << 3 | edns.dnssec_ok << 4 | edns.compact_ok << 5
            flags |= edns.has_option(NSID_OPTION) << 6 | edns.has_option(EXPIRE_OPTION) << 7
        number = views << 40 | limit << 24 | query.qtype << 8 | flags
        if number != self._last_shape_number:
            self._last_shape_number = number
            self._last_shape = int(number).to_bytes(_SHAPE_BYTES, "big")
        return self._last_shape

    def _groups_for(self, views: int) -> NameGroups:
        if self._landmarks.remembered > DNS_ZONE_LOOKUPS:
            self._forget_names()
        groups = self._groups.get(views)
        if groups is None:
            number, is_inside = divmod(views, 2)
            context = self.context.seen_by(self.view_table.selections[number])
            context = self._tracked(context if is_inside else context.seen_from_outside())
            groups = NameGroups(context, self.context.view_source, self._landmarks, self.changes)
            self._groups[views] = groups
        return groups

    def _tracked(self, context: AnswerContext) -> AnswerContext:
        """Return a copy that notes in `_reads` which packets, services and keys the pipeline reads."""
        reads = self._reads
        changes = self.changes
        packets = TrackedPackets(context.packets, reads, changes)
        subtrees = [
            each.reading_from(TrackedKeys(each.store, reads, changes)) for each in context.kv_subtrees
        ]
        services = context.services
        if services is not None:
            services = ServiceNames(TrackedRegistry(services.registry, reads, changes))
        return context._replace(packets=packets, kv_subtrees=subtrees, services=services)

    def _run_pipeline(self, request: Request, lookup: Lookup) -> bytes:
        self._reads.clear()
        request.is_for_cache = True
        if lookup.group is not None:
            request.encloser_bytes = len(lookup.group.encloser)
        reply = answer_request(request, lookup.groups.context)
        if self._reads and self._extra_bytes is not None:
            self.cache.entries.capacity = limits.DNS_CACHE_BYTES + self._extra_bytes()
        if reply.validity is not None:
            self.cache.file(lookup, reply.message, reply.validity, self._reads)
        self.outcome = _outcome(reply, request.reserved_bytes)
        return reply.message

    def answer_large(self, message: bytes, client: bytes) -> bytes | None:
        """Answer a UDP query again, with more room (see `aspen.nameserver.large_replies`)."""
        self.end_batch()  # `answer` ends the snapshot.
        reply = answer(message, self.context, DnsTransport.UDP, client, is_large=True)
        return None if reply is None else reply.message

    def _answer_uncached(
        self, message: bytes, transport: DnsTransport, client: bytes, has_upstream: bool, cookie_bytes: int
    ) -> bytes | None:
        self.end_batch()  # `answer` ends the snapshot.
        self.outcome = Outcome.LOOKED_UP
        reply = answer(message, self.context, transport, client, cookie_bytes, has_upstream=has_upstream)
        if reply is None:
            return None
        self.outcome = _outcome(reply, cookie_bytes + len(reply.subnet_option))
        return reply.message


def _outcome(reply: Reply, reserved_bytes: int) -> Outcome:
    if reply.upstream_name:
        return Outcome.NEEDS_RESOLVER
    if reply.consistency != "stale":
        return Outcome.NEEDS_BARRIER
    # A client that sends a cookie or a subnet is a resolver or a tool like dig, and retries over TCP.
    return Outcome.OMITS_INSTANCES if reply.omits_instances and not reserved_bytes else Outcome.LOOKED_UP
