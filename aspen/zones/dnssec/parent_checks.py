"""Queries other servers to find out whether a key rollover can proceed.

The parent zone's servers are queried for the DS records (RFC 7583 §3.3.4), the zone's own nameservers for its
DNSKEY records, and its secondaries for their serials.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from ipaddress import ip_address
from typing import Final, NamedTuple

from aspen.dns.client import DNS_PORT, REFUSED, DnsClient, PlainDns, parse_server
from aspen.dns.dnssec.parent_problems import NO_ADDRESS, NO_ANSWER, NOT_SERVING
from aspen.dns.dnssec.records import DNSKEY
from aspen.dns.exchange import Server
from aspen.dns.wire.message import AAAA, CLASS_IN, DS, NS, SOA, TXT, A, Rcode, WireRecord, read_records
from aspen.dns.wire.name import ROOT, label_offsets, name_to_text, read_name, relative_to
from aspen.dns.wire.rrset import RRset
from aspen.dns.zones.zone import make_rrset, soa_serial
from aspen.errors import ConfigError, NetworkError
from aspen.limits import DNSSEC_PARENT_SERVERS
from aspen.state.zones.tables import is_newer

_RCODE_OFFSET: Final = 3
_RCODE_MASK: Final = 0x0F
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


class ServerChecker:
    """Finds a zone's authoritative servers through a resolver, and queries each of them directly."""

    def __init__(self, resolver: DnsClient, port: int = DNS_PORT) -> None:
        """`resolver` looks up the servers' names and addresses. The servers are queried on `port`."""
        self._resolver = resolver
        self._port = port

    async def query_parent_ds(self, apex: bytes, servers: Sequence[str]) -> list[ServerAnswer]:
        """Query `servers` (`host:port`) for a zone's DS records, or all of the parent's servers by default.

        Raises `NetworkError`.
        """
        if apex == ROOT:
            return []  # The root zone has no parent.
        if servers:
            return await asyncio.gather(*(_query_listed_server(text, apex) for text in servers))
        for offset in label_offsets(apex)[1:]:  # Find the closest enclosing zone.
            names = await self._nameservers(apex[offset:])
            if names:
                return await self._query_all(names, apex, DS)
        raise NetworkError("dns_unreachable", "the resolver can't find the parent zone")

    async def query_dnskeys(self, apex: bytes, names: Collection[bytes]) -> list[ServerAnswer]:
        """Query a zone's DNSKEY records from the servers in `names` and any others in its NS records."""
        with suppress(NetworkError):  # The parent zone may still delegate to other nameservers.
            names = {*map(bytes.lower, names), *await self._nameservers(apex)}
        return await self._query_all(names, apex, DNSKEY)

    async def has_serial(self, apex: bytes, serial: int, server: Server) -> bool:
        """Return True if a secondary has at least this serial, or responds that it doesn't serve the zone."""
        try:
            reply = await PlainDns([server]).query(apex, SOA)
        except NetworkError as error:
            return error.code == REFUSED
        return not any(
            is_newer(serial, soa_serial(reply[record.rdata_start : record.rdata_end]))
            for record in _records(reply, SOA)
            if record.owner.lower() == apex
        )

    async def query_txt(self, apex: bytes, name: bytes) -> list[ServerAnswer]:
        """Query all nameservers of the zone `apex` for the TXT records at `name`. Raises `NetworkError`."""
        return await self._query_all(await self._nameservers(apex), name, TXT)

    async def _query_all(
        self, server_names: Collection[bytes], qname: bytes, rrtype: int
    ) -> list[ServerAnswer]:
        server_names = sorted(server_names, key=name_to_text)[:DNSSEC_PARENT_SERVERS]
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
