"""A real store with a UDP worker and a node process, each of which checks its replies against the pipeline.

The two are wired as in `aspen.nameserver.worker` and `aspen.node.dns`, but have no sockets.
"""

import itertools
from collections import Counter
from ipaddress import ip_address
from pathlib import Path
from typing import Any
from unittest.mock import Mock

from aspen.dns.answer.cluster_records import MemberRecords, PublishedNode
from aspen.dns.answer.lookup import AnswerContext, DnsSettings
from aspen.dns.answer.respond import DnsTransport, answer, size_limit
from aspen.dns.answer.rotation import Rotation
from aspen.dns.answer.settings import Staleness
from aspen.dns.cache.responder import Outcome, Responder
from aspen.dns.dnssec.online import OnlineSigning
from aspen.dns.resolvers import Resolvers
from aspen.dns.wire.cookies import (
    CLIENT_BYTES,
    COOKIE_OPTION,
    REPLY_OPTION_BYTES,
    CookieMaker,
    CookieSecrets,
    add_cookie,
    extract_cookie,
)
from aspen.dns.wire.message import (
    parse_ordinary_query,
    parse_query,
    read_options,
    with_recursion_available,
)
from aspen.dns.wire.padding import DNS_PADDING_BLOCK_BYTES, PADDING, option_codes, padded
from aspen.nameserver.connection_answers import MessageAnswers, Padding
from aspen.nameserver.forward import may_ask_upstream
from aspen.nameserver.large_replies import LargeReplyLimiter
from aspen.nameserver.origin_keys import OriginKeys
from aspen.nameserver.registry_reader import RegistryReader
from aspen.nameserver.udp_answers import UdpAnswers
from aspen.nameserver.upstream import UpstreamAnswers
from aspen.nameserver.upstream_routes import UpstreamRoutes
from aspen.state.kv.reader import LmdbKvSource
from aspen.state.packets.table import LmdbRecords, PacketClock, SnapshotRecords
from aspen.state.zones.reader import LmdbZones, SharedSnapshotZones
from aspen.state.zones.view_reader import ViewReader
from tests.support.dns.cached_replies import PipelineWatch, decoded
from tests.support.dns.signed_world import PINNED_NOW_S
from tests.support.dns.variant_world import VariantWorld

COOKIES = CookieMaker(CookieSecrets(bytes(range(16)), bytes(16), b""))
MEMBER_KEY = bytes(range(100, 132))
PACKET_CLOCK = PacketClock(lambda: 0, lambda: 0)


class WrongReply(AssertionError):
    """The cache and the pipeline disagree."""


class Site(VariantWorld):
    """Call `notify` after each change."""

    def __init__(self, folder: Path, **settings: Any) -> None:
        super().__init__(folder, PINNED_NOW_S)
        self.dns_settings = DnsSettings(kv_prefix="dns/", nsid="site", **settings)
        self.restart(*self.dns_settings.origins)
        self.online = OnlineSigning(per_s=1 << 30)
        self._origin_keys = OriginKeys(self.online, self._settings, self._made, self._security.keys_of)
        self.members = MemberRecords()
        self.staleness = "fresh"
        self.is_behind = False
        self.monotonic_s = 0
        self.worker = WorkerProcess(self)
        self.node_process = Process(self, Responder(self.new_context()))
        self.notify()

    def close(self) -> None:
        self.worker.release()
        self.store.close()

    def set_members(self, *addresses: str) -> None:
        self.members.replace([PublishedNode(1, MEMBER_KEY, ((address, 7300),)) for address in addresses])

    def new_context(self) -> AnswerContext:
        packets = LmdbRecords(self.store, PACKET_CLOCK, strict_ttl=False)
        return self.context_with(packets, ViewReader(LmdbZones(self.store)))

    def context_with(self, packets: Any, views: ViewReader) -> AnswerContext:
        keys = LmdbKvSource(self.store)
        registry = RegistryReader(keys, lambda: self.monotonic_s)
        return AnswerContext.build(
            packets, self.dns_settings, views.zones, self.members, keys, self.online, registry, views
        )

    def notify(self) -> None:
        """Tell the processes what a node would, and let the registry's own short-lived cache expire."""
        self.monotonic_s += 1
        self._origin_keys.reload()
        changed_packets = self.machine.take_dns_changes()
        self.worker.refresh(changed_packets)
        self.node_process.refresh(changed_packets)


class Process:
    """A responder with its transports, which are named `udp`, `tcp`, `tls` and `quic`."""

    def __init__(self, site: Site, responder: Responder) -> None:
        self.responder = responder
        self.counts = Counter[str]()
        """How often `ask` has returned each result."""
        self._site = site
        self._rotation = Rotation()
        """The pipeline's own rotation, with which that of the responder must stay in step."""
        # This clock is so fast that no rate limit is reached.
        self._udp = UdpAnswers(responder, forwards=True, monotonic_s=map(float, itertools.count()).__next__)
        self._udp.use_cookies(COOKIES)
        paddings = {"tcp": Padding.NONE, "tls": Padding.IF_REQUESTED, "quic": Padding.ALWAYS}
        self._connections = {name: _connection(responder, padding) for name, padding in paddings.items()}

    def refresh(self, changed_packets: set[bytes] | None) -> None:
        if changed_packets is None:
            self.responder.context.reload_origins()
        # A new context can't remember anything from before the change.
        self._plain = self._site.new_context()._replace(rotation=self._rotation)
        for status in (self.responder.context.status, self._plain.status):
            status.now_s = int(self._site.now_s)
            status.staleness = Staleness[self._site.staleness.upper()]
            status.is_behind = self._site.is_behind

    def ask(self, query: bytes, transport: str = "udp", address: str = "192.0.2.1") -> str:
        """Check the reply, and return where it came from: `entry`, `frame` or `pipeline`."""
        client = ip_address(address).packed
        watch = PipelineWatch(self.responder)
        if transport == "udp":
            reply = self._udp.reply_to(query, client)
            is_deferred = self._udp.must_forward
        else:
            reply = self._connections[transport].answer(query, client)
            is_deferred = self._connections[transport].must_defer
        assert is_deferred == (reply is None)

        if watch.has_run or parse_ordinary_query(query) is None:
            source = "pipeline"
        else:
            source = "entry" if self.responder.outcome is Outcome.CACHED else "frame"
        self.counts[source] += 1

        expected = self._plain_reply(query, transport, client)
        if reply != expected and _comparable(reply) != _comparable(expected):
            raise WrongReply(
                f"{query!r} from {address} over {transport}\n"
                f"{source}: {_comparable(reply)}\nexpected: {_comparable(expected)}"
            )
        if transport == "udp" and expected is not None:
            limit = size_limit(parse_query(query).edns, DnsTransport.UDP)
            assert len(reply) <= max(limit, len(expected))
        return source

    def ask_in_batch(self, query: bytes, address: str) -> bytes | None:
        """Return the unchecked reply to a pipelined query over TCP. The next query has the same snapshot."""
        client = ip_address(address).packed
        return self._connections["tcp"].answer_in_batch(query, parse_ordinary_query(query), client)

    def _plain_reply(self, query: bytes, transport: str, client: bytes) -> bytes | None:
        """Answer without a cache. Return None if that needs a resolver or a read barrier."""
        kind = DnsTransport.UDP if transport == "udp" else DnsTransport.TCP
        has_upstream = may_ask_upstream(self._plain.policy, query, client)
        cookie = extract_cookie(query, client, PINNED_NOW_S, COOKIES)
        cookie_bytes = REPLY_OPTION_BYTES if cookie and transport == "udp" else 0
        reply = answer(query, self._plain, kind, client, cookie_bytes, has_upstream=has_upstream)
        if reply.upstream_name or reply.consistency != "stale":
            return None
        needs_more_room = reply.omits_instances and not cookie and not reply.subnet_option
        if needs_more_room and LargeReplyLimiter().admit(query, client, 0):
            reply = answer(query, self._plain, kind, client, is_large=True)

        message = reply.message
        if cookie:
            message = add_cookie(message, cookie.value, size_limit(parse_query(query).edns, kind))
        if transport == "quic" or (transport == "tls" and PADDING in (option_codes(query) or ())):
            message = padded(message)
        return with_recursion_available(message) if has_upstream else message


class WorkerProcess(Process):
    """It keeps its snapshot between queries, and is told which packets have changed."""

    def __init__(self, site: Site) -> None:
        zones = SharedSnapshotZones(site.store)
        views = ViewReader(zones, is_shared=True)
        packets = SnapshotRecords(site.store, PACKET_CLOCK)
        self._readers = zones, views, packets
        context = site.context_with(packets, views)
        extra_bytes = context.services.registry.reply_bytes
        super().__init__(site, Responder(context, is_notified=True, extra_bytes=extra_bytes))

    def release(self) -> None:
        for reader in self._readers:
            reader.release()

    def refresh(self, changed_packets: set[bytes] | None) -> None:
        self.release()
        if changed_packets is None:
            self.responder.changes.expire()
        elif changed_packets:
            self.responder.changes.note_packets([key[:8] for key in changed_packets])
        super().refresh(changed_packets)


def _connection(responder: Responder, padding: Padding) -> MessageAnswers:
    """The handlers for deferred queries only have to exist, because they are never called."""
    answers = MessageAnswers(responder, padding, defer=Mock())
    answers.upstream = UpstreamAnswers(UpstreamRoutes(Resolvers([]), 1_024), responder.context, Mock())
    answers.cookies = lambda: COOKIES
    return answers


def _comparable(reply: bytes | None) -> list | None:
    """Decode a reply, without the amount of padding, and without the server cookie, which has the time."""
    parts = decoded(reply)
    if reply is None or option_codes(reply) is None:
        return parts
    *fields, rdata = parts.pop()
    parts.append(fields)
    for code, data in read_options(rdata):
        if code == PADDING:
            parts.append((code, len(reply) % DNS_PADDING_BLOCK_BYTES))
        elif code == COOKIE_OPTION:
            parts.append((code, data[:CLIENT_BYTES], len(data)))
        else:
            parts.append((code, data))
    return parts
