"""Queries other servers to find out whether a key rollover can proceed.

The parent zone's servers are queried for the DS records (RFC 7583 §3.3.4), the zone's own nameservers for its
DNSKEY records, and its secondaries for their serials.
"""

from __future__ import annotations

import asyncio
import secrets
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from ipaddress import ip_address
from typing import Final, NamedTuple

from aspen import limits
from aspen.dns.client import DNS_PORT, DnsClient, PlainDns, parse_server
from aspen.dns.dnssec.parent_problems import NO_ADDRESS, NO_ANSWER, NOT_SERVING
from aspen.dns.dnssec.records import DNSKEY
from aspen.dns.exchange import Server, TcpSession, sign_request, udp_exchange, udp_socket
from aspen.dns.wire.message import (
    AAAA,
    CLASS_IN,
    DS,
    FLAG_TC,
    FLAGS_OFFSET,
    NS,
    SOA,
    TXT,
    A,
    Rcode,
    WireRecord,
    build_query,
    matches_query,
    read_records,
    validate_message,
)
from aspen.dns.wire.name import ROOT, label_offsets, name_from_text, name_to_text, read_name, relative_to
from aspen.dns.wire.notification import NotifyTarget
from aspen.dns.wire.rrset import RRset
from aspen.dns.wire.tsig import KnownTsigKeys, TsigError, TsigKey
from aspen.dns.zones.zone import make_rrset, soa_serial
from aspen.errors import ConfigError, DnsWireError, NetworkError
from aspen.nameserver.sockets import request_source

_RCODE_OFFSET: Final = 3
_RCODE_MASK: Final = 0x0F
_DS_HEADER_BYTES: Final = 4
_ANSWER_AND_AUTHORITY: Final = 2
"""The number of sections to read from a reply."""


class ServerAnswer(NamedTuple):
    """One server's response to a check."""

    server: str
    found: RRset | None = None
    """The records returned, or None if there were none."""
    failure: str = ""
    """Why the server gave no usable response, such as "doesn't answer". Empty on success."""
    is_nxdomain: bool = False
    """True if the name doesn't exist in the parent zone (NXDOMAIN)."""

    @property
    def rdatas(self) -> tuple[bytes, ...]:
        return () if self.found is None else self.found.rdatas

    def describe_failure(self) -> str:
        return f"{self.server} {self.failure}"


class ServerChecker:
    """Finds a zone's authoritative servers through a resolver, and queries each of them directly."""

    def __init__(
        self, resolver: DnsClient, port: int = DNS_PORT, *, keys: KnownTsigKeys, now_s: Callable[[], float]
    ) -> None:
        """`resolver` looks up the servers' names and addresses. The servers are queried on `port`."""
        self._resolver = resolver
        self._port = port
        self._keys = keys
        self._now_s = now_s
        self._next_turn_s = 0.0
        self.local_hosts: Callable[[], Sequence[str]] = tuple
        """Returns the source addresses of NOTIFY messages, by which a secondary may select a view."""

    async def query_parent_ds(self, apex: bytes, servers: Sequence[str]) -> list[ServerAnswer]:
        """Query `servers` (`host:port`) for a zone's DS records, or all of the parent's servers by default.

        Raises `NetworkError`.
        """
        if apex == ROOT:
            return []  # The root zone has no parent.
        await asyncio.sleep(self.reserve_turn(time.monotonic()))
        if servers:
            return await asyncio.gather(*(_query_listed_server(text, apex) for text in servers))
        for offset in label_offsets(apex)[1:]:  # Find the closest enclosing zone.
            names = await self._nameservers(apex[offset:])
            if names:
                return await self._query_all(names, apex, DS)
        raise NetworkError("dns_unreachable", "the resolver can't find the parent zone")

    def reserve_turn(self, now_s: float) -> float:
        """Return how long the next DS check must wait, so that many zones don't flood their parent."""
        gap_s = 1 / limits.DNSSEC_PARENT_CHECKS_PER_S
        self._next_turn_s = max(self._next_turn_s + gap_s, now_s - limits.DNSSEC_PARENT_ZONES * gap_s)
        return max(0.0, self._next_turn_s - now_s)

    async def query_dnskeys(self, apex: bytes, names: Collection[bytes]) -> list[ServerAnswer]:
        """Query a zone's DNSKEY records from the servers in `names` and any others in its NS records."""
        with suppress(NetworkError):  # The parent zone may still delegate to other nameservers.
            names = {*map(bytes.lower, names), *await self._nameservers(apex)}
        return await self._query_all(names, apex, DNSKEY)

    async def query_dnskeys_at(self, apex: bytes, hosts: Mapping[bytes, Sequence[str]]) -> list[ServerAnswer]:
        """Like `query_dnskeys`, but without the resolver. `hosts` has the addresses of each server."""
        queries = [
            _query_server(name_to_text(name), [(host, self._port) for host in hosts[name]], apex, DNSKEY)
            for name in sorted(hosts)[: limits.DNSSEC_PARENT_SERVERS]
        ]
        return await asyncio.gather(*queries)

    async def query_serials(self, apex: bytes, target: NotifyTarget, *, is_public: bool) -> list[int] | None:
        """Return the serials of a secondary's copies of a zone, or None if it doesn't tell.

        The query is sent like a NOTIFY, so that it reaches the same view. That view must answer with its SOA
        record. REFUSED may come from the wrong view, and SERVFAIL from a server that is loading an old copy.

        A public zone may have a further copy, in the view that needs no key. That view may also lack it.
        """
        key = None if target.key is None else self._keys.get(name_from_text(target.key.lower()))
        if key is None and target.key is not None:
            return None
        reply = await self._query_soa(apex, target, key)
        serials = [] if reply is None else _serials(reply, apex)
        if not serials:
            return None
        if key is None or not is_public:
            return serials
        reply = await self._query_soa(apex, target, None)
        if reply is None or reply[_RCODE_OFFSET] & _RCODE_MASK == Rcode.SERVFAIL:
            return None
        return serials + _serials(reply, apex)

    async def _query_soa(self, apex: bytes, target: NotifyTarget, key: TsigKey | None) -> bytes | None:
        """Return a valid reply with any response code, or None if there is none."""
        for _ in range(limits.DNS_QUERY_ATTEMPTS):
            query = build_query(secrets.randbits(16), apex, SOA, 0)
            signed, verifier = sign_request(query, key, self._now_s())
            with suppress(TimeoutError, OSError, DnsWireError):
                reply = await _exchange(signed, target, self.local_hosts())
                validate_message(reply)
                is_authentic = (
                    verifier is None or verifier.verify(reply, int(self._now_s())) is TsigError.NONE
                )
                if is_authentic and matches_query(reply, query):
                    return reply
        return None

    async def query_txt(self, apex: bytes, name: bytes) -> list[ServerAnswer]:
        """Query all nameservers of the zone `apex` for the TXT records at `name`. Raises `NetworkError`."""
        return await self._query_all(await self._nameservers(apex), name, TXT)

    async def _query_all(
        self, server_names: Collection[bytes], qname: bytes, rrtype: int
    ) -> list[ServerAnswer]:
        server_names = sorted(server_names, key=name_to_text)[: limits.DNSSEC_PARENT_SERVERS]
        addresses = await asyncio.gather(*map(self._addresses, server_names))
        queries = [
            _query_server(name_to_text(name), servers, qname, rrtype)
            for name, servers in zip(server_names, addresses, strict=True)
        ]
        return await asyncio.gather(*queries)

    async def _nameservers(self, apex: bytes) -> set[bytes]:
        reply = await self._resolver.query(apex, NS)
        records = (record for record in _records(reply, NS) if record.owner.lower() == apex)
        return {read_name(reply, record.rdata_start)[0].lower() for record in records}

    async def look_up(self, name: bytes) -> frozenset[str] | None:
        """Return all addresses that the resolver has for a name, or None if a query has failed."""
        ipv4, ipv6 = await asyncio.gather(self._resolve(name, A), self._resolve(name, AAAA))
        return None if ipv4 is None or ipv6 is None else frozenset(ipv4 + ipv6)

    async def _addresses(self, name: bytes) -> list[Server]:
        results = await asyncio.gather(*(self._resolve(name, rrtype) for rrtype in (A, AAAA)))
        return [(host, self._port) for hosts in results for host in hosts or ()]

    async def _resolve(self, name: bytes, rrtype: int) -> list[str] | None:
        try:
            reply = await self._resolver.query(name, rrtype)
        except NetworkError:
            return None
        return [
            str(ip_address(reply[record.rdata_start : record.rdata_end]))
            for record in _records(reply, rrtype)
        ]


async def _exchange(query: bytes, target: NotifyTarget, local_hosts: Sequence[str]) -> bytes:
    server = target.host, target.port
    source = request_source(local_hosts, server)
    async with asyncio.timeout(limits.DNS_QUERY_TIMEOUT_MS / 1_000):
        with udp_socket(server, source) as sock:
            reply = await udp_exchange(sock, query)
        if not reply[FLAGS_OFFSET] & FLAG_TC:
            return reply
        with closing(await TcpSession.open(server, source)) as session:
            session.send(query)
            return await session.receive()


def _serials(reply: bytes, apex: bytes) -> list[int]:
    records = (record for record in _records(reply, SOA) if record.owner.lower() == apex)
    return [soa_serial(reply[record.rdata_start : record.rdata_end]) for record in records]


async def _query_listed_server(text: str, apex: bytes) -> ServerAnswer:
    try:
        server = parse_server(text)
    except ConfigError as error:  # An earlier version may have stored a malformed address.
        return ServerAnswer(text, None, str(error))
    return await _query_server(text, [server], apex, DS)


async def _query_server(
    server_name: str, addresses: Sequence[Server], qname: bytes, rrtype: int
) -> ServerAnswer:
    if not addresses:
        return ServerAnswer(server_name, failure=NO_ADDRESS)
    try:
        reply = await PlainDns(addresses).query(qname, rrtype)
    except NetworkError:
        return ServerAnswer(server_name, failure=NO_ANSWER)
    records = [record for record in _records(reply, rrtype) if record.owner.lower() == qname]
    if records:
        rdatas = [reply[record.rdata_start : record.rdata_end] for record in records]
        if rrtype == DS and min(map(len, rdatas)) < _DS_HEADER_BYTES:
            return ServerAnswer(server_name, failure=f"{NO_ANSWER} with valid DS records")
        return ServerAnswer(server_name, make_rrset(rrtype, max(record.ttl for record in records), rdatas))
    if rrtype == DNSKEY:  # The zone's own server was queried, so its negative response is reliable.
        return ServerAnswer(server_name)
    # Trust a negative response only if its SOA is that of an ancestor zone. The DS is stored in the
    # parent, so a server that has only the child zone would always respond that there is no DS.
    soa_owners = [record.owner.lower() for record in _records(reply, SOA)]
    if any(zone != qname and relative_to(qname, zone) is not None for zone in soa_owners):
        return ServerAnswer(server_name, is_nxdomain=reply[_RCODE_OFFSET] & _RCODE_MASK == Rcode.NXDOMAIN)
    return ServerAnswer(server_name, failure=f"{NOT_SERVING} the parent zone")


def _records(reply: bytes, rrtype: int) -> Iterator[WireRecord]:
    """Yield the records of one type from the answer and authority sections of a valid message."""
    return (
        record
        for record in read_records(reply, _ANSWER_AND_AUTHORITY)
        if record.rrtype == rrtype and record.rrclass == CLASS_IN
    )
