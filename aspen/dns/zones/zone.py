"""Zones as the code for answers, transfers and updates sees them (RFC 1034 §4.2, RFC 4034 §6).

A zone is a tree of nodes below its apex. A node maps types to RRsets. It is empty if the name exists only
because there are names below it (RFC 4592 §2.2.2). Names are wire names in lower case (RFC 4343), here called
*folded*. RDATA is uncompressed and keeps its case. `ZoneReader` is the interface; `aspen.state.zones.reader`
implements it for stored zones, `MemoryZone` for those that are made from settings.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator, Mapping
from typing import Final, Literal, NamedTuple, Protocol

import msgspec

from aspen.dns.wire.message import CLASS_IN, CNAME, NS, SOA
from aspen.dns.wire.name import label_offsets, labels_of, relative_to
from aspen.dns.wire.rdata import NAME, PLAIN_NAME, read_rdata
from aspen.dns.wire.rrset import RRset
from aspen.errors import DnsWireError

WILDCARD: Final = b"\x01*"  # the first label of a wildcard, RFC 4592 §2.1.1
SOA_NUMBERS_BYTES: Final = 20  # SERIAL, REFRESH, RETRY, EXPIRE, MINIMUM end the SOA's RDATA
# Types younger than RFC 4034 (§6.2 as amended by RFC 6840 §5.1): their RDATA is compared as it stands.
_CASE_KEPT: Final = frozenset({47, 64, 65, 107})  # NSEC, SVCB, HTTPS, LP
_RECORD: Final = struct.Struct(">HHHI")
_QUESTIONED: Final = 0xC00C  # an owner: a pointer to the question's name


Node = Mapping[int, RRset]
"""Type → RRset of one name; empty for an empty non-terminal."""

Consistency = Literal["stale", "consistent", "leader"]

Ready = tuple[int, bytes]
"""How many records a name has of a type, and their octets for a reply whose question has that name."""
NO_DATA: Final[Ready] = (0, b"")
NO_NAME: Final[Ready] = (-1, b"")


class ZoneSettings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The settings of a zone.

    Networks are written as `192.0.2.0/24` or `::1/128`, keys by their names.
    """

    enabled: bool = True
    """A disabled zone doesn't answer."""
    default_ttl_s: int = 3_600
    consistency: Consistency = "stale"
    query_acl: tuple[str, ...] = ()
    """Networks that may query; empty: all."""
    transfer_acl: tuple[str, ...] = ()
    """Networks that may transfer the zone without a key; empty: none."""
    transfer_keys: tuple[str, ...] = ()
    update_acl: tuple[str, ...] = ()
    """Networks that may update the zone without a key; empty: none."""
    update_keys: tuple[str, ...] = ()
    notify: tuple[str, ...] = ()
    """Secondaries that receive NOTIFY, as `notification.parse_target` reads them."""


class SearchedZone(Protocol):
    """What a search needs of a zone. All names are folded."""

    @property
    def apex(self) -> bytes: ...

    def node(self, owner: bytes) -> Node | None:
        """The node of a name at or under the apex: empty for an empty non-terminal, None for a name that does
        not exist."""
        ...


class SignedZone(SearchedZone, Protocol):
    """One version of a signed zone."""

    def dnssec_node(self, owner: bytes) -> Node:
        """The DNSSEC records of a name; empty if the name isn't in the NSEC chain."""
        ...

    def rrsig(self, owner: bytes, rrtype: int) -> bytes:
        """The signature of an RRset; empty if there is none or several."""
        ...

    def gap(self, name: bytes) -> bytes:
        """A value that is equal for exactly those names that lie between the same two names of the NSEC
        chain."""
        ...

    def previous_in_chain(self, name: bytes) -> tuple[bytes, Node]:
        """The previous name of the NSEC chain, and its DNSSEC records."""
        ...

    @property
    def nsec3param(self) -> bytes:
        """The RDATA that says how the names of the NSEC3 chain are hashed; empty for a zone with NSEC."""
        ...

    def nsec3(self, hashed: bytes) -> tuple[tuple[bytes, Node], bool]:
        """The NSEC3 record of a hash, or the one before it, by owner; and whether it is the hash's own."""
        ...


class ZoneReader(SearchedZone, Protocol):
    """One version of a zone, which doesn't change while it is read."""

    settings: ZoneSettings
    primaries: tuple[str, ...]
    """The servers that the zone follows; none for a zone that is edited here."""
    expired: bool
    """Whether the zone follows primaries and has expired: it must not be served (RFC 1034 §4.3.5)."""

    @property
    def serial(self) -> int: ...

    @property
    def edition(self) -> object:
        """Two readers of a zone have the same value if neither its settings nor its records have changed in
        between."""
        ...

    @property
    def signed(self) -> SignedZone | None:
        """None for an unsigned zone."""
        ...

    def ready(self, owner: bytes, rrtype: int) -> Ready | None:
        """The records of a name (as for `node`) and a type other than NS and CNAME; `NO_DATA` or `NO_NAME` if
        there are none. None if the name has an NS or CNAME record, or must be read as a node."""
        ...

    def walk(self) -> Iterator[tuple[bytes, Node]]:
        """All owners with records, in canonical order (RFC 4034 §6.1), beginning with the apex."""
        ...


class Zones(Protocol):
    """The zones of a server."""

    def find(self, name: bytes) -> ZoneReader | None:
        """The enabled zone with the longest apex that a folded wire name is at or under."""
        ...

    def get(self, apex: bytes) -> ZoneReader | None:
        """The zone of this apex, enabled or not."""
        ...

    def has(self, apex: bytes) -> bool:
        """Whether there is a zone of this apex, enabled or not."""
        ...


class NotifyingZone(NamedTuple):
    """A zone with secondaries that receive NOTIFY."""

    apex: bytes
    targets: tuple[str, ...]
    """As in its settings."""
    serial: int


def canonical_rdata(rrtype: int, rdata: bytes) -> bytes:
    """RDATA (uncompressed) with the names in it folded where RFC 4034 §6.2 says so: two records of one
    name and type are the same if this is the same. Raises `DnsWireError` for RDATA of wrong form."""
    if rrtype in _CASE_KEPT:
        return rdata
    fields = read_rdata(rdata, rrtype, 0, len(rdata))
    return b"".join(octets.lower() if kind in (NAME, PLAIN_NAME) else octets for kind, octets in fields)


def canonical_order(name: bytes) -> tuple[bytes, ...]:
    """The sort key of a folded wire name (RFC 4034 §6.1): its labels, beginning at the root."""
    return tuple(reversed(labels_of(name)))


def make_rrset(rrtype: int, ttl: int, rdatas: Iterable[bytes]) -> RRset:
    """An RRset in canonical order without duplicates; of two that differ in case, the first stays.

    Raises `DnsWireError` for RDATA of wrong form.
    """
    unique: dict[bytes, bytes] = {}
    for rdata in rdatas:
        unique.setdefault(canonical_rdata(rrtype, rdata), rdata)
    return RRset(ttl, tuple(rdata for _, rdata in sorted(unique.items())))


def soa_serial(rdata: bytes) -> int:
    return int.from_bytes(rdata[-SOA_NUMBERS_BYTES:][:4], "big")


def soa_timers(rdata: bytes) -> tuple[int, int, int]:
    """REFRESH, RETRY and EXPIRE in an SOA's RDATA, in seconds."""
    refresh, retry, expire = (int.from_bytes(rdata[at : at + 4], "big") for at in range(-16, -4, 4))
    return refresh, retry, expire


def negative_ttl(soa: RRset) -> int:
    """The TTL of an SOA in a negative answer: the lower of its own and its MINIMUM (RFC 2308 §3)."""
    return min(soa.ttl, int.from_bytes(soa.rdatas[0][-4:], "big"))


class MemoryZone:
    """A zone in memory (`ZoneReader`). It doesn't check the rules for records."""

    primaries: tuple[str, ...] = ()
    expired = False
    signed = None

    def __init__(
        self,
        apex: bytes,
        records: Iterable[tuple[bytes, int, int, bytes]],
        settings: ZoneSettings | None = None,
        *,
        empty_names: Iterable[bytes] = (),
    ) -> None:
        """`records` are (owner, type, TTL, uncompressed RDATA); an RRset's TTL is its lowest. Names in
        `empty_names` (folded, in the zone) exist even without records.

        Raises `DnsWireError` for an owner outside the zone, RDATA of wrong form, or no SOA at the apex.
        """
        self.apex = apex.lower()
        self.settings = settings or ZoneSettings()
        gathered: dict[tuple[bytes, int], list[tuple[int, bytes]]] = {}
        for owner, rrtype, ttl, rdata in records:
            if relative_to(owner.lower(), self.apex) is None:
                raise DnsWireError("an owner outside its zone")
            gathered.setdefault((owner.lower(), rrtype), []).append((ttl, rdata))
        nodes: dict[bytes, dict[int, RRset]] = {}
        for (name, rrtype), found in gathered.items():
            ttls, rdatas = zip(*found, strict=True)
            nodes.setdefault(name, {})[rrtype] = make_rrset(rrtype, min(ttls), rdatas)
        for name in (*nodes, *empty_names):
            for offset in label_offsets(name[: len(name) - len(self.apex)] + b"\x00"):
                nodes.setdefault(name[offset:], {})
        if SOA not in nodes.get(self.apex, {}):
            raise DnsWireError("a zone without SOA")
        self._nodes = nodes

    @property
    def serial(self) -> int:
        return soa_serial(self._nodes[self.apex][SOA].rdatas[0])

    @property
    def edition(self) -> object:
        return self  # it never changes

    def node(self, owner: bytes) -> Node | None:
        return self._nodes.get(owner)

    def ready(self, owner: bytes, rrtype: int) -> Ready | None:
        node = self._nodes.get(owner)
        if node is None:
            return NO_NAME
        if NS in node or CNAME in node:
            return None
        rrset = node.get(rrtype)
        if rrset is None:
            return NO_DATA
        head = _RECORD.pack(_QUESTIONED, rrtype, CLASS_IN, rrset.ttl)
        records = [head + len(rdata).to_bytes(2, "big") + rdata for rdata in rrset.rdatas]
        return len(records), b"".join(records)

    def walk(self) -> Iterator[tuple[bytes, Node]]:
        for owner in sorted(self._nodes, key=canonical_order):
            if self._nodes[owner]:
                yield owner, self._nodes[owner]
