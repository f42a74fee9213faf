"""Asks other servers what they have of a zone: those of its parent zone for its DS records (RFC 7583 §3.3.4),
its own name servers for its keys, and its secondaries for their serials."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from ipaddress import ip_address
from typing import NamedTuple

from aspen.dns.client import DNS_PORT, REFUSED, DnsClient, PlainDns, Server, parse_server
from aspen.dns.dnssec.records import DNSKEY
from aspen.dns.wire.message import AAAA, CLASS_IN, DS, NS, SOA, TXT, A, Rcode, RecordView, read_records
from aspen.dns.wire.name import ROOT, label_offsets, name_to_text, read_name, relative_to
from aspen.dns.wire.rrset import RRset
from aspen.dns.zones.zone import make_rrset, soa_serial
from aspen.errors import NetworkError
from aspen.limits import DNSSEC_PARENT_SERVERS
from aspen.state.zones.tables import is_newer


class ServerAnswer(NamedTuple):
    server: str
    found: RRset | None = None
    """The DS or DNSKEY records; None: there are none."""
    failure: str = ""
    """Why it isn't known whether there are some."""
    is_unknown: bool = False
    """The parent zone doesn't have the name at all (NXDOMAIN)."""

    @property
    def rdatas(self) -> tuple[bytes, ...]:
        return () if self.found is None else self.found.rdatas


class ServersByDns:
    def __init__(self, resolver: DnsClient, port: int = DNS_PORT) -> None:
        """`resolver` finds the servers; they listen on `port`."""
        self._resolver = resolver
        self._port = port

    async def ask(self, apex: bytes, servers: Sequence[str]) -> list[ServerAnswer]:
        """The DS records that these servers (`host:port`) have, or all that the parent zone has. Raises
        `NetworkError`."""
        if apex == ROOT:
            return []  # it has no parent
        if servers:
            return await asyncio.gather(*(_ask(each, [parse_server(each)], apex, DS) for each in servers))
        for offset in label_offsets(apex)[1:]:  # the closest zone above
            if names := await self._servers_of(apex[offset:]):
                return await self._ask_all(names, apex, DS)
        raise NetworkError("dns_unreachable", "the resolver doesn't find the parent zone")

    async def keys(self, apex: bytes, names: Collection[bytes]) -> list[ServerAnswer]:
        """The DNSKEY records that the name servers of a zone have: these, and those that resolvers find."""
        with suppress(NetworkError):  # the parent zone may still name others
            names = {*map(bytes.lower, names), *await self._servers_of(apex)}
        return await self._ask_all(names, apex, DNSKEY)

    async def has(self, apex: bytes, serial: int, server: Server) -> bool:
        """Whether a secondary has this version of a zone, or answers that it doesn't serve the zone."""
        try:
            reply = await PlainDns([server]).ask(apex, SOA)
        except NetworkError as error:
            return error.code == REFUSED
        return not any(
            is_newer(serial, soa_serial(reply[each.rdata_start : each.rdata_end]))
            for each in _records(reply, SOA)
            if each.owner.lower() == apex
        )

    async def texts(self, apex: bytes, name: bytes) -> list[ServerAnswer]:
        """The TXT records at a name that the servers of its zone have. Raises `NetworkError`."""
        return await self._ask_all(await self._servers_of(apex), name, TXT)

    async def _ask_all(self, names: Collection[bytes], apex: bytes, rrtype: int) -> list[ServerAnswer]:
        names = sorted(names, key=name_to_text)[:DNSSEC_PARENT_SERVERS]
        places = zip(names, await asyncio.gather(*map(self._addresses, names)), strict=True)
        return await asyncio.gather(*(_ask(name_to_text(name), each, apex, rrtype) for name, each in places))

    async def _servers_of(self, apex: bytes) -> set[bytes]:
        reply = await self._resolver.ask(apex, NS)
        found = (record for record in _records(reply, NS) if record.owner.lower() == apex)
        return {read_name(reply, record.rdata_start)[0].lower() for record in found}

    async def _addresses(self, name: bytes) -> list[Server]:
        found = await asyncio.gather(*(self._hosts(name, rrtype) for rrtype in (A, AAAA)))
        return [(host, self._port) for hosts in found for host in hosts]

    async def _hosts(self, name: bytes, rrtype: int) -> list[str]:
        try:
            reply = await self._resolver.ask(name, rrtype)
        except NetworkError:
            return []
        return [str(ip_address(reply[each.rdata_start : each.rdata_end])) for each in _records(reply, rrtype)]


async def _ask(name: str, addresses: Sequence[Server], apex: bytes, rrtype: int) -> ServerAnswer:
    if not addresses:
        return ServerAnswer(name, failure="has no address")
    try:
        reply = await PlainDns(addresses).ask(apex, rrtype)
    except NetworkError:
        return ServerAnswer(name, failure="doesn't answer")
    found = [record for record in _records(reply, rrtype) if record.owner.lower() == apex]
    if found:
        rdatas = [reply[record.rdata_start : record.rdata_end] for record in found]
        return ServerAnswer(name, make_rrset(rrtype, max(record.ttl for record in found), rdatas))
    if rrtype == DNSKEY:
        return ServerAnswer(name)
    # A server of the zone itself would say that there is no DS, whatever the parent has.
    above = [record.owner.lower() for record in _records(reply, SOA)]
    if any(zone != apex and relative_to(apex, zone) is not None for zone in above):
        return ServerAnswer(name, is_unknown=reply[3] & 0x0F == Rcode.NXDOMAIN)
    return ServerAnswer(name, failure="doesn't serve the parent zone")


def _records(reply: bytes, rrtype: int) -> Iterator[RecordView]:
    """Those of a valid message's answer and authority sections."""
    return (each for each in read_records(reply, 2) if each.rrtype == rrtype and each.rrclass == CLASS_IN)
