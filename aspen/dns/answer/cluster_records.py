"""DNS records of the cluster's own nodes.

Under each origin, unless a packet or zone has these names:

- `_iroh.<endpoint id>`: TXT as iroh endpoints publish it (`addr=<ip>:<port>`, one record for each address),
  so that a node is found by its endpoint id like any endpoint.
- `_aspen._udp`: SRV and TXT for each node, for nodes that want to join (RFC 2782, RFC 6763 §6). TXT has
  `node=<id>`, `id=<endpoint id>`, `addr=<ip>:<port>`. SRV points to `node-<id>._aspen._udp`.

They aren't part of the replicated data: each node makes them from the nodes that it knows.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Final, Protocol

import msgspec

from aspen.base.z32 import encode_key
from aspen.dns.answer.packet_answers import CutRRset, add_record, pack_answers
from aspen.dns.wire.message import AAAA, SRV, TXT, A
from aspen.dns.wire.rdata import character_strings
from aspen.dns.zones.zone import Node, ZoneReader, make_rrset
from aspen.limits import DNS_MEMBERS_TTL_S

_IROH: Final = b"\x05_iroh"
_SERVICE: Final = b"\x06_aspen\x04_udp"
_UDP: Final = b"\x04_udp"
_SERVICES: Final = b"\x07service"


class PublishedNode(msgspec.Struct, frozen=True, array_like=True):
    """A known node of the cluster. Only its numeric addresses are used."""

    node_id: int
    public_key: bytes
    addresses: tuple[tuple[str, int], ...]
    """The addresses of its QUIC endpoint."""

    @property
    def sockets(self) -> Iterator[tuple[ipaddress.IPv4Address | ipaddress.IPv6Address, int]]:
        for host, port in self.addresses:
            try:
                address = ipaddress.ip_address(host.partition("%")[0])
            except ValueError:
                continue
            if not address.is_unspecified:
                yield address, port


class PacketSource(Protocol):
    """The packets of the replica, as DNS reads them."""

    def packet_answers(self, public_key: bytes) -> bytes | None:
        """The prepared answers of a key's packet; None if there is none, or it has expired. Raises
        `NetworkError` if that can't be known now."""
        ...


class LiveNodes:
    """The known nodes. All copies of a view share this object."""

    def __init__(self) -> None:
        self.nodes: tuple[PublishedNode, ...] = ()
        self.blocks: dict[bytes, bytes] = {}
        """Endpoint id → prepared answers, like those of a packet. This dict is never replaced."""
        self._names: dict[bytes, dict[bytes, Node]] = {}

    def replace(self, nodes: Iterable[PublishedNode]) -> bool:
        """Returns whether anything has changed."""
        found = tuple(sorted(nodes, key=lambda node: node.node_id))
        if found == self.nodes:
            return False
        self.nodes = found
        self.blocks.clear()
        self.blocks.update((node.public_key, _iroh_block(node)) for node in found if any(node.sockets))
        self._names = {}
        return True

    def names(self, origin: bytes) -> Mapping[bytes, Node]:
        """Folded owners below an origin → their records."""
        names = self._names.get(origin)
        if names is None:
            names = self._names[origin] = dict(_service_names(self.nodes, origin))
        return names

    def over(self, own: ZoneReader, owner: bytes, node: Node | None) -> Node | None:
        """A layer of an origin. Names with records of their own come first."""
        return node or self.names(own.apex).get(owner, node)


@dataclass(slots=True)
class WithNodes:
    """The packets, and answers for nodes without a packet, so that these aren't looked up in the DHT."""

    records: PacketSource
    live: LiveNodes

    def packet_answers(self, public_key: bytes) -> bytes | None:
        block = self.records.packet_answers(public_key)
        return self.live.blocks.get(public_key) if block is None else block


def _address_texts(node: PublishedNode) -> list[bytes]:
    sockets = (f"{ip}:{port}" if ip.version == 4 else f"[{ip}]:{port}" for ip, port in node.sockets)
    return [character_strings(f"addr={socket}".encode()) for socket in sockets]


def _iroh_block(node: PublishedNode) -> bytes:
    names: dict[bytes, dict[int, CutRRset]] = {}
    for text in _address_texts(node):
        add_record(names, _IROH, TXT, DNS_MEMBERS_TTL_S, (text,))
    return pack_answers(names)


def _service_names(nodes: Iterable[PublishedNode], origin: bytes) -> Iterator[tuple[bytes, Node]]:
    yield _SERVICES + origin, {}  # tells templates to leave it to `service_names`
    service = _SERVICE + origin
    srv, txt = [], []
    for node in nodes:
        sockets = list(node.sockets)
        if not sockets:
            continue
        label = f"node-{node.node_id}".encode()
        host = bytes((len(label),)) + label + service
        identity = (f"node={node.node_id}", f"id={encode_key(node.public_key)}")
        txt.append(b"".join([character_strings(text.encode()) for text in identity] + _address_texts(node)))
        for port in sorted({port for _, port in sockets}):
            srv.append(bytes(4) + port.to_bytes(2, "big") + host)
        addresses: dict[int, list[bytes]] = {}
        for address, _ in sockets:
            addresses.setdefault(A if address.version == 4 else AAAA, []).append(address.packed)
        yield host, {rrtype: make_rrset(rrtype, DNS_MEMBERS_TTL_S, of) for rrtype, of in addresses.items()}
    if srv:
        records = {SRV: srv, TXT: txt}
        yield service, {rrtype: make_rrset(rrtype, DNS_MEMBERS_TTL_S, of) for rrtype, of in records.items()}
        yield _UDP + origin, {}
