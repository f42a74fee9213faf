"""DNS records synthesized for the members of the cluster.

These names exist under every pkarr origin, unless a packet or a zone already defines them:

- `_iroh.<endpoint ID>` has one TXT record `addr=<ip>:<port>` per address, in the format that iroh endpoints
  publish. A member can therefore be discovered by its endpoint ID like any other iroh endpoint.
- `_aspen._udp` has an SRV and a TXT record for each member, through which nodes discover each other (RFC
  2782, RFC 6763 §6). The TXT record contains `node=<ID>`, `id=<endpoint ID>` and `addr=<ip>:<port>`. The SRV
  record points to `node-<ID>._aspen._udp`.
- `ns1`, the origin's nameserver, has the addresses of all members. A resolver with a stub zone needs them. If
  the origin is a stored zone, that zone defines its own nameservers, and this name is not added.

The records are not replicated. Each node builds them from its own list of members. Outside clients get them
without the private addresses (see `inside`).
"""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final, Protocol

import msgspec

from aspen.base.networks import PRIVATE_NETWORKS
from aspen.base.z32 import encode_key
from aspen.dns.answer.origin import DEFAULT_NAMESERVER, child_name
from aspen.dns.answer.packet_answers import SplitRRset, add_record, pack_answers
from aspen.dns.wire.message import AAAA, SRV, TXT, A
from aspen.dns.wire.rdata import character_strings
from aspen.dns.zones.zone import MemoryZone, Node, ZoneReader, make_rrset
from aspen.limits import DNS_MEMBERS_TTL_S

# Relative names in wire format.
_IROH: Final = b"\x05_iroh"
_ASPEN_SERVICE: Final = b"\x06_aspen\x04_udp"
_UDP: Final = b"\x04_udp"
_SERVICE_REGISTRY: Final = b"\x07service"


class PublishedNode(msgspec.Struct, frozen=True, array_like=True):
    """A cluster member to publish in DNS."""

    node_id: int
    public_key: bytes
    addresses: tuple[tuple[str, int], ...]
    """The host and port of each address of the member's QUIC endpoint."""

    @property
    def socket_addresses(self) -> Iterator[tuple[ipaddress.IPv4Address | ipaddress.IPv6Address, int]]:
        """The addresses that can be published, which excludes host names and wildcard addresses."""
        for host, port in self.addresses:
            try:
                address = ipaddress.ip_address(host.partition("%")[0])
            except ValueError:
                continue
            if not address.is_unspecified:
                yield address, port

    def without_private_addresses(self) -> PublishedNode:
        public = [(str(ip), port) for ip, port in self.socket_addresses if ip.packed not in PRIVATE_NETWORKS]
        return PublishedNode(self.node_id, self.public_key, tuple(public))


class PacketSource(Protocol):
    """Read access to the stored pkarr packets."""

    def packet_answers(self, public_key: bytes) -> bytes | None:
        """Return the precomputed answers of a key's packet, or None if it is missing or has expired.

        Raises `NetworkError` if it can't currently be determined whether the key has a packet.
        """
        ...


class MemberRecords:
    """The current cluster members and their synthesized records. All copies of a view share this object."""

    def __init__(self, *, is_public: bool = False) -> None:
        self.public: MemberRecords = self if is_public else MemberRecords(is_public=True)
        """The same members, with only their public addresses."""
        self.nodes: tuple[PublishedNode, ...] = ()
        self.blocks: dict[bytes, bytes] = {}
        """Precomputed answers by endpoint ID. The DHT fallback holds a reference, so update it in place."""
        self._names: dict[bytes, dict[bytes, Node]] = {}

    def replace(self, nodes: Iterable[PublishedNode]) -> bool:
        """Replace the list of members, and return True if it has changed."""
        sorted_nodes = tuple(sorted(nodes, key=lambda node: node.node_id))
        if sorted_nodes == self.nodes:
            return False
        self.nodes = sorted_nodes
        self.blocks.clear()
        self.blocks.update(
            (node.public_key, _iroh_block(node)) for node in sorted_nodes if any(node.socket_addresses)
        )
        self._names = {}
        if self.public is not self:
            self.public.replace(node.without_private_addresses() for node in sorted_nodes)
        return True

    def names(self, origin: bytes) -> Mapping[bytes, Node]:
        """Return the synthesized records under an origin, by lower-cased owner name."""
        names = self._names.get(origin)
        if names is None:
            names = self._names[origin] = dict(_member_names(self.nodes, origin))
        return names

    def apply_layer(self, zone: ZoneReader, owner: bytes, node: Node | None) -> Node | None:
        """Add the members' names as a `Layer`. Existing records take precedence."""
        is_stored_zone = not isinstance(zone, MemoryZone)
        if is_stored_zone and owner == child_name(DEFAULT_NAMESERVER, zone.apex):
            return node
        return node or self.names(zone.apex).get(owner, node)


def _address_texts(node: PublishedNode) -> list[bytes]:
    socket_addresses = (
        f"{ip}:{port}" if ip.version == 4 else f"[{ip}]:{port}" for ip, port in node.socket_addresses
    )
    return [character_strings(f"addr={socket}".encode()) for socket in socket_addresses]


def _iroh_block(node: PublishedNode) -> bytes:
    names: dict[bytes, dict[int, SplitRRset]] = {}
    for text in _address_texts(node):
        add_record(names, _IROH, TXT, DNS_MEMBERS_TTL_S, (text,))
    return pack_answers(names)


def _address_node(addresses: Iterable[ipaddress.IPv4Address | ipaddress.IPv6Address]) -> Node:
    rdatas: dict[int, list[bytes]] = {}
    for address in addresses:
        rdatas.setdefault(A if address.version == 4 else AAAA, []).append(address.packed)
    return {rrtype: make_rrset(rrtype, DNS_MEMBERS_TTL_S, packed) for rrtype, packed in rdatas.items()}


def _nameserver_node(nodes: Iterable[PublishedNode]) -> Node:
    """Return the address records of an origin's nameserver.

    Loopback and link-local addresses would mislead a resolver on another machine. They are included only if
    the cluster has no others.
    """
    addresses = [address for node in nodes for address, _ in node.socket_addresses]
    routable = [address for address in addresses if not address.is_loopback and not address.is_link_local]
    return _address_node(routable or addresses)


def _member_names(nodes: Sequence[PublishedNode], origin: bytes) -> Iterator[tuple[bytes, Node]]:
    # `service_names` provides the contents of `service.<origin>`. The name is listed here so that the reply
    # cache doesn't take it for a missing name.
    yield _SERVICE_REGISTRY + origin, {}
    if nameserver := _nameserver_node(nodes):
        yield child_name(DEFAULT_NAMESERVER, origin), nameserver
    service = _ASPEN_SERVICE + origin
    srv = []
    txt = []
    for node in nodes:
        socket_addresses = list(node.socket_addresses)
        if not socket_addresses:
            continue
        label = f"node-{node.node_id}".encode()
        host = bytes((len(label),)) + label + service
        identity = (f"node={node.node_id}", f"id={encode_key(node.public_key)}")
        txt.append(b"".join([character_strings(text.encode()) for text in identity] + _address_texts(node)))
        for port in sorted({port for _, port in socket_addresses}):
            srv.append(bytes(4) + port.to_bytes(2, "big") + host)  # Priority and weight are 0.
        yield host, _address_node(address for address, _ in socket_addresses)
    if srv:
        records = {SRV: srv, TXT: txt}
        yield (
            service,
            {rrtype: make_rrset(rrtype, DNS_MEMBERS_TTL_S, rdatas) for rrtype, rdatas in records.items()},
        )
        yield _UDP + origin, {}  # An empty non-terminal.
