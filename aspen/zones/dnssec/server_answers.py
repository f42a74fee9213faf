"""Reads what other DNS servers say about a zone. Every reply here has passed `validate_message`."""

from __future__ import annotations

from collections.abc import Iterator
from ipaddress import ip_address
from typing import Final, NamedTuple

from aspen.dns.dnssec.parent_problems import NO_ANSWER, NOT_SERVING
from aspen.dns.dnssec.records import DNSKEY, RRSIG
from aspen.dns.exchange import Server
from aspen.dns.wire.message import (
    AAAA,
    CLASS_IN,
    DS,
    NS,
    RCODE_MASK,
    RCODE_OFFSET,
    SOA,
    A,
    Rcode,
    WireRecord,
    read_records,
)
from aspen.dns.wire.name import read_name, relative_to
from aspen.dns.wire.rrset import RRset
from aspen.dns.zones.zone import make_rrset

_DS_HEADER_BYTES: Final = 4
_ADDRESS_BYTES: Final = {A: 4, AAAA: 16}
# The numbers of sections to read from a reply.
_ANSWER_AND_AUTHORITY: Final = 2
_ALL_SECTIONS: Final = 3

Nameservers = dict[bytes, list[str]]
"""The names of a zone's servers, each with the addresses that are known so far."""


class ServerAnswer(NamedTuple):
    """One server's response to a check."""

    server: str
    found: RRset | None = None
    """The records returned, or None if there were none."""
    failure: str = ""
    """Why the server gave no usable response, such as "doesn't answer". Empty on success."""
    is_nxdomain: bool = False
    """True if the name doesn't exist in the parent zone (NXDOMAIN)."""
    is_signed: bool = True
    """False if the answer comes from an unsigned zone. Signatures aren't verified."""
    is_cached: bool = False
    """True for the resolver's answer, which may be old and speaks for only one of the parent's servers."""
    addresses: tuple[Server, ...] = ()
    """Where the server takes further questions. It is empty for the resolver."""

    @property
    def rdatas(self) -> tuple[bytes, ...]:
        return () if self.found is None else self.found.rdatas

    def describe_failure(self) -> str:
        return f"{self.server} {self.failure}"


def read_answer(server: str, reply: bytes, qname: bytes, rrtype: int) -> ServerAnswer:
    is_signed = any(records(reply, RRSIG))
    if found := records_at(reply, qname, rrtype):
        rdatas = [reply[record.rdata_start : record.rdata_end] for record in found]
        if rrtype == DS and min(map(len, rdatas)) < _DS_HEADER_BYTES:
            return ServerAnswer(server, failure=f"{NO_ANSWER} with valid DS records")
        rrset = make_rrset(rrtype, max(record.ttl for record in found), rdatas)
        return ServerAnswer(server, rrset, is_signed=is_signed)
    # A zone's own server is asked for its keys, so that denial is reliable. Any other needs the SOA of an
    # ancestor: a server that has only the child zone would always respond that there is no DS.
    if rrtype == DNSKEY or zone_above(reply, qname) is not None:
        is_nxdomain = reply[RCODE_OFFSET] & RCODE_MASK == Rcode.NXDOMAIN
        return ServerAnswer(server, is_nxdomain=is_nxdomain, is_signed=is_signed)
    return ServerAnswer(server, failure=f"{NOT_SERVING} the parent zone")


def zone_above(reply: bytes, name: bytes) -> bytes | None:
    """Return the zone that a negative reply comes from, provided that it is above `name`."""
    owners = (record.owner.lower() for record in records(reply, SOA))
    return next((zone for zone in owners if zone != name and relative_to(name, zone) is not None), None)


def read_nameservers(reply: bytes, apex: bytes) -> Nameservers:
    """Return the servers that an answer or a referral names for a zone, with their glue."""
    servers: Nameservers = {
        read_name(reply, record.rdata_start)[0].lower(): [] for record in records_at(reply, apex, NS)
    }
    for record in read_records(reply, _ALL_SECTIONS):
        rdata = reply[record.rdata_start : record.rdata_end]
        if record.owner.lower() in servers and len(rdata) == _ADDRESS_BYTES.get(record.rrtype):
            servers[record.owner.lower()].append(str(ip_address(rdata)))
    return servers


def records_at(reply: bytes, owner: bytes, rrtype: int) -> list[WireRecord]:
    return [record for record in records(reply, rrtype) if record.owner.lower() == owner]


def records(reply: bytes, rrtype: int) -> Iterator[WireRecord]:
    """Yield the records of one type from the answer and authority sections."""
    return (
        record
        for record in read_records(reply, _ANSWER_AND_AUTHORITY)
        if record.rrtype == rrtype and record.rrclass == CLASS_IN
    )
