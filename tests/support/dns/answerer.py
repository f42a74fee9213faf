"""A node's DNS answer pipeline in isolation, with a settable clock and an optional reply cache."""

import functools
from collections.abc import Callable, Iterable
from contextlib import AbstractAsyncContextManager
from typing import Any

import dns.message

from aspen.base.z32 import encode_key
from aspen.dns.answer.cluster_records import MemberRecords, PublishedNode
from aspen.dns.answer.lookup import AnswerContext, DnsSettings
from aspen.dns.answer.respond import DnsTransport, answer
from aspen.dns.answer.zone_check import check_zone
from aspen.dns.cache.responder import Responder
from aspen.dns.dnssec.online import OnlineSigning
from aspen.dns.dnssec.rollover import KeyRing, ZoneKeys
from aspen.dns.wire.name import name_from_text
from aspen.dns.zones.zone import MemoryZone
from aspen.dns.zones.zone_file import write_zone_file
from aspen.state.zones.reader import LmdbZones
from aspen.state.zones.view_reader import ViewReader
from tests.support.dns.cached_replies import skips_pipeline
from tests.support.dns.dns_servers import Pairs
from tests.support.dns.dns_zones import MemoryZones, zone_from_text
from tests.support.dns.loopback import serving
from tests.support.dns.packets import MemoryRecords, make_packet

TRANSPORTS = [each.name for each in DnsTransport]


@functools.cache
def query_of(name: str, rrtype: str, **options: Any) -> bytes:
    return dns.message.make_query(name, rrtype, **{"want_dnssec": True, **options}).to_wire()


class Answerer:
    """Answers queries from a view. Its clock advances only when the test advances it."""

    primary: Any = None

    def __init__(self, now_s: float, zones=None, live=None, texts=None, online=None, **settings: Any) -> None:
        self._packets = MemoryRecords()
        zones = zones or MemoryZones()
        views = ViewReader(zones) if isinstance(zones, LmdbZones) else None
        self.context = AnswerContext.build(
            self._packets, DnsSettings(**settings), zones, live, texts, online, view_source=views
        )
        self.context.status.now_s = int(now_s)

    def turn(self, seconds: int) -> None:
        self.context.status.now_s += seconds

    def publish(self, records: str, key: bytes) -> None:
        self._packets.put(make_packet(records, encode_key(key)), key)

    def octets(self, query: bytes, by: str = "TCP") -> bytes:
        reply = answer(query, self.context, DnsTransport[by])
        return reply and reply.message

    def ask(self, name: str, rrtype: str, by: str = "TCP", **options: Any) -> dns.message.Message:
        return dns.message.from_wire(self.octets(query_of(name, rrtype, **options), by))

    @functools.cached_property
    def _responder(self) -> Responder:
        return Responder(self.context)

    def count_cached_answers(self, queries: Iterable[bytes]) -> int:
        """Return how many queries the cache answers, and check all answers against the pipeline."""
        return sum(skips_pipeline(self._responder, query) for query in queries)

    async def transfer(self, query: bytes, send: Callable[[bytes], Any]) -> None:
        await self.primary.stream(query, ("127.0.0.1", 1), send)

    def serving(self, *port_and_within: Any) -> AbstractAsyncContextManager[int]:
        return serving(self.context, self.primary, *port_and_within)


class OriginAnswerer(Answerer):
    """Serves a pkarr origin with one member (192.0.2.7) and the KV key `web/port`.

    `limits` are the online signing limits `cache` and `per_s`.
    """

    def __init__(self, origin: str, now_s: float, zone: str, member: bytes, **limits: int) -> None:
        live = MemberRecords()
        zones = MemoryZones([zone_from_text(origin, zone)] if zone else [])
        live.replace([PublishedNode(1, member, (("192.0.2.7", 7300),))])
        self._apex = name_from_text(origin)
        self._online = OnlineSigning(**limits)
        texts = Pairs({b"dns/web/port": b"8080"})
        super().__init__(now_s, zones, live, texts, self._online, origins=(origin,), kv_prefix="dns/")

    def sign(self, ring: KeyRing | None) -> None:
        """Set the origin's keys. None simulates a process that does not have them."""
        self._online.replace({self._apex: ring and ZoneKeys(ring)})

    def signatures(self) -> tuple[int, int]:
        """Return the number of signatures created and the number delayed."""
        return self._online.signed_count, self._online.rate_limited_count


def unsigned(apex: bytes, records: Iterable[Any]) -> Answerer:
    return Answerer(0, MemoryZones([MemoryZone(apex, records)]))


def checked(apex: bytes, records: Iterable[Any]) -> tuple[list[Any], str]:
    """Return the check findings (None after each name) and the zone file of a possibly invalid zone."""
    zone = MemoryZone(apex, records)
    return list(check_zone(zone)), "".join(write_zone_file(apex, zone.walk()))
