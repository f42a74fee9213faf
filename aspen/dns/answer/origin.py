"""pkarr origins: the domains under which public keys are served, as in `<key>.<origin>`.

An origin is the apex of a zone, so it has SOA and NS records (RFC 1034 §4.2). Its SOA appears in every
negative answer below it (RFC 2308), including those for public keys. If a stored zone has the same name as
the origin, that zone provides the records. Otherwise a minimal zone is built from the settings.

A stored zone with a consistency mode, a query ACL or views *governs* its origin: they apply to all generated
names. It does so even while it is disabled, because disabling it must not publish them.
"""

from __future__ import annotations

import ipaddress
import struct
from collections.abc import Iterable, Mapping
from typing import Final

from aspen.base.limits import DNS_NEGATIVE_TTL_S, DNS_ORIGIN_BYTES, TTL_MAX_S
from aspen.dns.answer.settings import DnsSettings
from aspen.dns.wire.message import AAAA, CLASS_IN, NS, SOA, A
from aspen.dns.wire.name import name_from_text, name_to_text, relative_to
from aspen.dns.wire.rrset import RRset
from aspen.dns.zones.zone import MemoryZone, ZoneReader, Zones, negative_ttl
from aspen.errors import ConfigError, DnsWireError
from aspen.operations.zone_data import ZoneSettings

DEFAULT_NAMESERVER: Final = "ns1"
"""The label of an origin's nameserver. `cluster_records` gives this name the addresses of the members."""
_SOA_NUMBERS: Final = struct.Struct(">IIIII")  # Serial, refresh, retry, expire, minimum.
_RR_FIXED: Final = struct.Struct(">HHIH")  # Type, class, TTL, RDLENGTH.
_POINTER_FLAGS: Final = 0xC000


class Origin:
    """A pkarr origin, with the zone built from its settings and its SOA for negative answers."""

    __slots__ = ("apex_soa", "governing_settings", "name", "negative_soa_wire", "soa", "zone")

    def __init__(
        self,
        name: bytes,
        zone: ZoneReader,
        soa: RRset | None = None,
        governing_settings: ZoneSettings | None = None,
    ) -> None:
        """`name` must be lower-cased. `soa` is the SOA of the stored zone with that name, if there is one."""
        self.name = name
        self.zone = zone
        self.governing_settings = governing_settings
        """The settings of the zone that governs the origin. If None, a pkarr query reads no zone at all."""
        self.apex_soa = soa or (zone.node(name) or {})[SOA]
        """The SOA with its original TTL."""
        ttl = min(negative_ttl(self.apex_soa), DNS_NEGATIVE_TTL_S)
        self.soa = RRset(ttl, self.apex_soa.rdatas)
        """The SOA for negative pkarr answers.

        Its TTL is short, so that resolvers soon notice a packet that is published after a failed lookup.
        """
        rdata = self.soa.rdatas[0]
        self.negative_soa_wire = _RR_FIXED.pack(SOA, CLASS_IN, ttl, len(rdata)) + rdata
        """The same record in wire format, without its owner name."""

    def negative_authority(self, origin_offset: int) -> bytes:
        """Return the SOA record for a negative answer whose question has the origin at `origin_offset`."""
        is_root = len(self.name) == 1
        owner = b"\x00" if is_root else (_POINTER_FLAGS | origin_offset).to_bytes(2, "big")
        return owner + self.negative_soa_wire


Origins = Mapping[bytes, Origin]
"""Origins by lower-cased name."""


def _configured_zone(name: bytes, settings: DnsSettings, other_origins: Iterable[bytes]) -> MemoryZone:
    """Build an origin's zone from the settings. Raises `DnsWireError` or `ValueError`.

    The zone contains the SOA, the NS records and the addresses of in-zone nameservers. It also has empty
    non-terminals that lead to any other origins below it.
    """
    servers = [name_from_text(text) for text in settings.nameservers] or [
        child_name(DEFAULT_NAMESERVER, name)
    ]
    rname = name_from_text(settings.responsible or name_to_text(child_name("hostmaster", name)))
    serial_and_timers = _SOA_NUMBERS.pack(
        settings.serial, settings.refresh_s, settings.retry_s, settings.expire_s, settings.negative_ttl_s
    )
    records = [(name, SOA, servers[0] + rname + serial_and_timers)]
    for server in servers:
        records.append((name, NS, server))
        for text in settings.nameserver_addresses:
            address = ipaddress.ip_address(text)
            records.append((server, A if address.version == 4 else AAAA, address.packed))
    in_zone_records = [
        (owner, rrtype, settings.ttl_s, rdata)
        for owner, rrtype, rdata in records
        if relative_to(owner.lower(), name) is not None
    ]
    empty_names = [other.lower() for other in (*servers, *other_origins)]
    return MemoryZone(
        name,
        in_zone_records,
        empty_names=[other for other in empty_names if relative_to(other, name) is not None],
    )


def child_name(label: str, origin: bytes) -> bytes:
    return bytes((len(label),)) + label.encode() + origin


def compile_origins(settings: DnsSettings) -> Origins:
    """Validate the settings and build the origins. Raises `ConfigError`."""
    if not settings.origins:
        raise ConfigError("DNS needs at least one origin")
    for field in ("ttl_s", "negative_ttl_s", "refresh_s", "retry_s", "expire_s"):
        if not 0 <= getattr(settings, field) <= TTL_MAX_S:
            raise ConfigError(f"DNS {field} must be between 0 and {TTL_MAX_S}")
    if not 0 <= settings.serial < 2**32:
        raise ConfigError("the DNS serial must be an unsigned 32-bit number")
    names = [_parse_origin(text) for text in settings.origins]
    try:
        return {name: Origin(name, _configured_zone(name, settings, names)) for name in names}
    except (DnsWireError, ValueError) as error:
        raise ConfigError(f"invalid DNS nameserver, nameserver address or RNAME: {error}") from None


def with_stored_zones(origins: Origins, zones: Zones) -> dict[bytes, Origin]:
    """Return the origins, each with what it takes from the stored zone of the same name, if there is one."""
    updated: dict[bytes, Origin] = {}
    for name, origin in origins.items():
        zone = zones.get(name)
        if zone is None:
            updated[name] = origin
            continue
        settings = zone.settings
        node = zone.node(name) if settings.enabled else None
        soa = node.get(SOA) if node is not None else None
        governs = bool(settings.views or settings.query_acl) or settings.consistency != "stale"
        # Don't keep the zone, because a database reader must not outlive the query.
        updated[name] = Origin(name, origin.zone, soa, settings if governs else None)
    return updated


def _parse_origin(text: str) -> bytes:
    try:
        name = name_from_text(text).lower()
    except DnsWireError as error:
        raise ConfigError(f"invalid DNS origin {text!r}: {error}") from None
    if len(name) > DNS_ORIGIN_BYTES:
        raise ConfigError(f"the DNS origin {text!r} is longer than {DNS_ORIGIN_BYTES} octets")
    return name
