"""Origins: the names under which public keys are answered, and their own records (RFC 1034 §4.2, RFC 2308).

An origin is the apex of a zone with SOA and NS. Its SOA is in all negative answers below it, also for keys.
If there is a zone with the origin's name, its records are used. Otherwise a small zone is made from the
settings.
"""

from __future__ import annotations

import ipaddress
import struct
from collections.abc import Iterable, Mapping
from typing import Final

from aspen.dns.answer.settings import DnsSettings
from aspen.dns.wire.message import AAAA, CLASS_IN, NS, SOA, A
from aspen.dns.wire.name import name_from_text, name_to_text, relative_to
from aspen.dns.wire.rrset import RRset
from aspen.dns.zones.zone import MemoryZone, ZoneReader, Zones, negative_ttl
from aspen.errors import ConfigError, DnsWireError
from aspen.limits import DNS_NEGATIVE_S, DNS_ORIGIN_BYTES, TTL_MAX_S

_SOA_NUMBERS: Final = struct.Struct(">IIIII")
_RR_FIXED: Final = struct.Struct(">HHIH")


class Origin:
    """One origin, with its zone from the settings and its SOA for negative answers."""

    __slots__ = ("name", "negative_soa", "soa", "whole_soa", "zone")

    def __init__(self, name: bytes, zone: ZoneReader, soa: RRset | None = None) -> None:
        """`zone` is the configured zone of this name (folded); `soa` that of the authored one, if any."""
        self.name = name
        self.zone = zone
        self.whole_soa = soa = soa or (zone.node(name) or {})[SOA]
        rdata, ttl = soa.rdatas[0], min(negative_ttl(soa), DNS_NEGATIVE_S)
        self.soa = RRset(ttl, soa.rdatas)
        """As it stands in negative answers for names under keys, which may be published at any time."""
        self.negative_soa = _RR_FIXED.pack(SOA, CLASS_IN, ttl, len(rdata)) + rdata

    def authority(self, origin_offset: int) -> bytes:
        """The SOA record for a negative answer; the origin stands at that offset in the message."""
        owner = (0xC000 | origin_offset).to_bytes(2, "big") if len(self.name) > 1 else b"\x00"
        return owner + self.negative_soa


Origins = Mapping[bytes, Origin]
"""By name; the longest that ends a name is found by trying the name's own ends, longest first."""


def _configured_zone(name: bytes, settings: DnsSettings, others: Iterable[bytes]) -> MemoryZone:
    """The zone of an origin, made from the settings: SOA, NS, addresses of the nameservers below it, and the
    names between it and other origins below. Raises `DnsWireError`, `ValueError`."""
    servers = [name_from_text(text) for text in settings.nameservers] or [_below("ns1", name)]
    responsible = name_from_text(settings.responsible or name_to_text(_below("hostmaster", name)))
    numbers = _SOA_NUMBERS.pack(
        settings.serial, settings.refresh_s, settings.retry_s, settings.expire_s, settings.negative_ttl_s
    )
    records = [(name, SOA, servers[0] + responsible + numbers)]
    for server in servers:
        records.append((name, NS, server))
        for text in settings.nameserver_addresses:
            address = ipaddress.ip_address(text)
            records.append((server, A if address.version == 4 else AAAA, address.packed))
    inside = [record for record in records if relative_to(record[0].lower(), name) is not None]
    below = [other.lower() for other in (*servers, *others)]
    return MemoryZone(
        name,
        [(owner, rrtype, settings.ttl_s, rdata) for owner, rrtype, rdata in inside],
        empty_names=[other for other in below if relative_to(other, name) is not None],
    )


def _below(label: str, origin: bytes) -> bytes:
    return bytes((len(label),)) + label.encode() + origin


def compile_origins(settings: DnsSettings) -> Origins:
    """Check the settings and make the origins. Raises `ConfigError`."""
    if not settings.origins:
        raise ConfigError("DNS needs at least one origin")
    for field in ("ttl_s", "negative_ttl_s", "refresh_s", "retry_s", "expire_s"):
        if not 0 <= getattr(settings, field) <= TTL_MAX_S:
            raise ConfigError(f"DNS {field} is not between 0 and {TTL_MAX_S}")
    if not 0 <= settings.serial < 2**32:
        raise ConfigError("the DNS serial is not a 32-bit number")
    names = [_origin_name(text) for text in settings.origins]
    try:
        return {name: Origin(name, _configured_zone(name, settings, names)) for name in names}
    except (DnsWireError, ValueError) as error:
        raise ConfigError(f"the DNS nameservers, their addresses or RNAME can't be used: {error}") from None


def with_zones(origins: Origins, zones: Zones) -> dict[bytes, Origin]:
    """The origins, with the current SOA of the zones that have their names."""
    authored: dict[bytes, Origin] = {}
    for name, origin in origins.items():
        zone = zones.get(name)
        node = zone.node(name) if zone is not None and zone.settings.enabled else None
        soa = node.get(SOA) if node is not None else None
        # Of the zone only its SOA is kept: a reader must not outlive its answer.
        authored[name] = origin if soa is None else Origin(name, origin.zone, soa)
    return authored


def _origin_name(text: str) -> bytes:
    try:
        name = name_from_text(text).lower()
    except DnsWireError as error:
        raise ConfigError(f"the DNS origin {text!r} can't be used: {error}") from None
    if len(name) > DNS_ORIGIN_BYTES:
        raise ConfigError(f"the DNS origin {text!r} is longer than {DNS_ORIGIN_BYTES} octets")
    return name
