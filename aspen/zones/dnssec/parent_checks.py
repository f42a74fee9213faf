"""Queries other servers about a zone's chain of trust, and about whether a key rollover can proceed.

The parent zone's servers are queried for the DS records (RFC 7583 §3.3.4) and the delegation, the zone's own
nameservers for its DNSKEY records, and its secondaries for their serials.

The resolver normally names the parent's servers, but there are three ways in which it misleads:

- systemd-resolved denies that a top-level domain exists. The referral of the zone above is then followed.
- In an office, it may lead to an unsigned internal copy of the parent. The DS record in the zone above
  reveals that, and that zone's referral leads to the real parent.
- A firewall may admit only the resolver. Its own answer is then better than none.
"""

from __future__ import annotations

import asyncio
import random
import secrets
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import closing, suppress
from ipaddress import ip_address
from typing import Final

from aspen.base import limits
from aspen.dns.client import DNS_PORT, REFUSED, PlainDns, parse_server
from aspen.dns.dnssec.parent_problems import NO_ADDRESS, NO_ANSWER, NOT_SIGNED, RESOLVER, UNKNOWN_SERVERS
from aspen.dns.dnssec.records import DNSKEY
from aspen.dns.exchange import Server, TcpSession, sign_request, udp_exchange, udp_socket
from aspen.dns.wire.message import (
    AAAA,
    CNAME,
    DS,
    FLAG_AA,
    FLAG_TC,
    FLAGS_OFFSET,
    NS,
    RCODE_MASK,
    RCODE_OFFSET,
    SOA,
    TXT,
    A,
    Rcode,
    build_query,
    matches_query,
    validate_message,
)
from aspen.dns.wire.name import ROOT, label_offsets, name_from_text, name_to_text
from aspen.dns.wire.notification import NotifyTarget
from aspen.dns.wire.tsig import KnownTsigKeys, TsigError, TsigKey
from aspen.dns.zones.zone import soa_serial
from aspen.errors import ConfigError, DnsWireError, NetworkError
from aspen.transport.sockets import request_source
from aspen.zones.dnssec.server_answers import (
    Nameservers,
    ServerAnswer,
    read_answer,
    read_nameservers,
    records,
    records_at,
    zone_above,
)

# A question that any of a zone's nameservers can answer is sent to this many, chosen at random.
_DNSSEC_SAMPLE_SERVERS: Final = 3

# A node asks for the DS records of at most this many zones per second, after an initial burst.
DNSSEC_PARENT_CHECKS_PER_S: Final = 20


class ServerChecker:
    """Finds a zone's authoritative servers through a resolver, and queries each of them directly."""

    def __init__(
        self, resolver: PlainDns, port: int = DNS_PORT, *, keys: KnownTsigKeys, now_s: Callable[[], float]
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

        If none of the latter can be asked, the resolver's answer follows their failures.
        """
        if apex == ROOT:
            return []  # The root zone has no parent.
        await asyncio.sleep(self.reserve_turn(time.monotonic()))
        if servers:
            return await asyncio.gather(*(_query_listed_server(text, apex) for text in servers))
        try:
            parent, nameservers = await self._find_parent(apex)
        except NetworkError as error:
            answers = [ServerAnswer(UNKNOWN_SERVERS, failure=f"can't be found: {error}")]
        else:
            answers = await self._query_all(nameservers, apex, DS)
            if any(not answer.is_signed for answer in answers):
                answers = await self._bypass_copy(apex, parent, answers)
        if all(answer.failure for answer in answers):
            cached = await _ask(RESOLVER, self._resolver, apex, DS)
            is_copy = not cached.is_signed and any(answer.failure == NOT_SIGNED for answer in answers)
            if not cached.failure and not is_copy:
                answers.append(cached._replace(is_cached=True))
        return answers

    async def _find_parent(self, apex: bytes) -> tuple[bytes, Nameservers]:
        """Return the closest zone above `apex`, and its servers. Raises `NetworkError`."""
        doubtful: list[bytes] = []  # The resolver hasn't said whether these names are zones.
        for offset in label_offsets(apex)[1:]:
            zone = apex[offset:]
            try:
                reply = await self._resolver.query(zone, NS)
            except NetworkError as error:
                is_top_level = _parent_name(zone) == ROOT  # LLMNR may keep a stub from answering in time.
                if error.code != REFUSED and not is_top_level:
                    raise
                doubtful.append(zone)
                continue
            if nameservers := read_nameservers(reply, zone):
                break
            if not any(records(reply, SOA)):
                doubtful.append(zone)
        else:
            raise NetworkError("dns_unreachable", "the resolver can't find the parent zone")
        for name in reversed(doubtful):
            if referral := await self._query_referral(nameservers, name):
                zone, nameservers = name, referral
        return zone, nameservers

    async def _query_referral(self, nameservers: Nameservers, name: bytes) -> Nameservers:
        """Return the servers to which a zone delegates `name`, if it does. Raises `NetworkError`."""
        for reply in await self._query_each(_sample(nameservers), name, NS):
            referral = read_nameservers(reply, name)
            if referral or zone_above(reply, name) is not None:
                return referral
        raise NetworkError("dns_unreachable", f"no server above {name_to_text(name)} answers")

    async def _bypass_copy(
        self, apex: bytes, parent: bytes, answers: list[ServerAnswer]
    ) -> list[ServerAnswer]:
        """Check unsigned answers. If the parent should be signed, replace them with those of the real one."""
        above: Nameservers = {}
        with suppress(NetworkError):
            _, above = await self._find_parent(parent)
        evidence = await self._query_all(_sample(above), parent, DS)
        if all(answer.failure for answer in evidence):
            above = {}  # Don't wait for these servers again.
            evidence = [await _ask(RESOLVER, self._resolver, parent, DS)]
        if not any(answer.is_signed and answer.rdatas for answer in evidence):
            return answers
        with suppress(NetworkError):
            referral = await self._query_referral(above, parent)
            answers = await self._query_all(referral, apex, DS) or answers
        return [each if each.is_signed else ServerAnswer(each.server, None, NOT_SIGNED) for each in answers]

    async def query_delegation(self, apex: bytes, parent: ServerAnswer) -> Nameservers:
        """Ask the server that gave an answer where it delegates a zone. Return nothing if it doesn't tell."""
        client = self._resolver if parent.is_cached else PlainDns(parent.addresses)
        try:
            return read_nameservers(await client.query(apex, NS, dnssec=True), apex)
        except NetworkError:
            return {}

    async def query_delegated_names(self, apex: bytes, delegation: Nameservers) -> set[bytes]:
        """Return the targets of the NS records that the delegated servers themselves have for a zone."""
        replies = await self._query_each(delegation, apex, NS)
        return {name for reply in replies for name in read_nameservers(reply, apex)}

    async def query_delegated_keys(
        self, apex: bytes, delegation: Nameservers, parent: ServerAnswer
    ) -> list[ServerAnswer]:
        """Ask the delegated servers for a zone's DNSKEY records, by the same route as the parent."""
        if parent.is_cached:
            return [await _ask(RESOLVER, self._resolver, apex, DNSKEY)]
        return await self._query_all(delegation, apex, DNSKEY)

    def reserve_turn(self, now_s: float) -> float:
        """Return how long the next DS check must wait, so that many zones don't flood their parent."""
        gap_s = 1 / DNSSEC_PARENT_CHECKS_PER_S
        self._next_turn_s = max(self._next_turn_s + gap_s, now_s - limits.DNSSEC_PARENT_ZONES * gap_s)
        return max(0.0, self._next_turn_s - now_s)

    async def query_dnskeys(self, apex: bytes, names: Collection[bytes]) -> list[ServerAnswer]:
        """Query a zone's DNSKEY records from the servers in `names` and any others in its NS records."""
        with suppress(NetworkError):  # The parent zone may still delegate to other nameservers.
            names = {*map(bytes.lower, names), *await self._nameservers(apex)}
        return await self._query_all({name: [] for name in names}, apex, DNSKEY)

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
        if reply is None or reply[RCODE_OFFSET] & RCODE_MASK == Rcode.SERVFAIL:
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

    async def _query_all(self, nameservers: Nameservers, qname: bytes, rrtype: int) -> list[ServerAnswer]:
        located = await self._locate(nameservers)
        return await asyncio.gather(
            *(_query_server(name, addresses, qname, rrtype) for name, addresses in located.items())
        )

    async def _query_each(self, nameservers: Nameservers, qname: bytes, rrtype: int) -> list[bytes]:
        """Return the replies of the servers that answer."""

        async def query(addresses: Sequence[Server]) -> bytes:
            with suppress(NetworkError):
                return await PlainDns(addresses).query(qname, rrtype)
            return b""

        located = await self._locate(nameservers)
        return list(filter(None, await asyncio.gather(*map(query, filter(None, located.values())))))

    async def _locate(self, nameservers: Nameservers) -> dict[str, list[Server]]:
        """Return the addresses of each server. Those without glue are looked up."""
        names = sorted(nameservers, key=name_to_text)[: limits.DNSSEC_PARENT_SERVERS]
        addresses = await asyncio.gather(*(self._addresses(name, nameservers[name]) for name in names))
        return dict(zip(map(name_to_text, names), addresses, strict=True))

    async def _nameservers(self, apex: bytes) -> Nameservers:
        return read_nameservers(await self._resolver.query(apex, NS), apex)

    async def look_up(self, name: bytes) -> frozenset[str] | None:
        """Return all addresses that the resolver has for a name, or None if a query has failed."""
        ipv4, ipv6 = await asyncio.gather(self._resolve(name, A), self._resolve(name, AAAA))
        return None if ipv4 is None or ipv6 is None else frozenset(ipv4 + ipv6)

    async def trace(self, apex: bytes, name: bytes) -> tuple[frozenset[str] | None, frozenset[str] | None]:
        """Return a name's addresses as found by way of the parent of `apex`, and as the resolver has them.

        Either is None if it is unknown. While the parent denies the name, the resolver isn't asked for it,
        because it would cache the denial beyond the moment at which the zone is delegated.
        """
        try:
            _, parent = await self._find_parent(apex)
            referral = await self._query_referral(parent, apex)
        except NetworkError:  # A firewall may admit only the resolver.
            resolved = await self.look_up(name)
            return resolved, resolved
        servers = _sample(referral or parent)
        ipv4, ipv6 = await asyncio.gather(*(self._query_each(servers, name, rrtype) for rrtype in (A, AAAA)))
        traced = frozenset(
            str(ip_address(reply[record.rdata_start : record.rdata_end]))
            for reply in ipv4 + ipv6
            for record in (*records(reply, A), *records(reply, AAAA))
        )
        if not (referral or traced or any(records_at(reply, name, CNAME) for reply in ipv4)):
            return traced, traced
        return traced, await self.look_up(name)

    async def _addresses(self, name: bytes, glue: Sequence[str]) -> list[Server]:
        if glue:
            return [(host, self._port) for host in glue]
        results = await asyncio.gather(*(self._resolve(name, rrtype) for rrtype in (A, AAAA)))
        return [(host, self._port) for hosts in results for host in hosts or ()]

    async def _resolve(self, name: bytes, rrtype: int) -> list[str] | None:
        try:
            reply = await self._resolver.query(name, rrtype)
        except NetworkError:
            return None
        return [
            str(ip_address(reply[record.rdata_start : record.rdata_end])) for record in records(reply, rrtype)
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
    return [soa_serial(reply[soa.rdata_start : soa.rdata_end]) for soa in records_at(reply, apex, SOA)]


def _sample(nameservers: Nameservers) -> Nameservers:
    count = min(len(nameservers), _DNSSEC_SAMPLE_SERVERS)
    return dict(random.sample(list(nameservers.items()), count))


def _parent_name(name: bytes) -> bytes:
    return name[1 + name[0] :]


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
    answer = await _ask(server_name, PlainDns(addresses), qname, rrtype)
    return answer._replace(addresses=tuple(addresses))


async def _ask(server_name: str, client: PlainDns, qname: bytes, rrtype: int) -> ServerAnswer:
    try:
        # Signatures matter only for a DS. The resolver's keys must be those that it may have rejected.
        reply = await client.query(qname, rrtype, dnssec=rrtype == DS or server_name == RESOLVER)
        answer = read_answer(server_name, reply, qname, rrtype)
        if rrtype == DS and not answer.is_signed and not reply[FLAGS_OFFSET] & FLAG_AA:
            return answer._replace(is_signed=await _has_signed_parent(client, qname))
    except NetworkError:
        return ServerAnswer(server_name, failure=NO_ANSWER)
    return answer


async def _has_signed_parent(resolver: PlainDns, apex: bytes) -> bool:
    """Ask for the parent's keys, because a resolver may strip all signatures. Raises `NetworkError`."""
    zone = _parent_name(apex)
    reply = await resolver.query(zone, DNSKEY, dnssec=True)
    if (above := zone_above(reply, zone)) is not None:  # The name above the apex isn't a zone.
        zone = above
        reply = await resolver.query(zone, DNSKEY, dnssec=True)
    if not records_at(reply, zone, DNSKEY) and not any(records(reply, SOA)):
        raise NetworkError("dns_unreachable", "the resolver doesn't say whether the parent zone is signed")
    return bool(records_at(reply, zone, DNSKEY))
