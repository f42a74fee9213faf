"""DNS records synthesized for the members of the cluster.

These names exist under every pkarr origin, unless a packet or a zone already defines them:

- `_iroh.<endpoint ID>` has one TXT record `addr=<ip>:<port>` per address, in the format that iroh endpoints
  publish. A member can therefore be discovered by its endpoint ID like any other iroh endpoint.
- `_aspen._udp` has an SRV and a TXT record for each member, through which nodes discover each other (RFC
  2782, RFC 6763 §6). The TXT record contains `node=<ID>`, `id=<endpoint ID>` and `addr=<ip>:<port>`. The SRV
  record points to `node-<ID>._aspen._udp`.
- `ns1`, the origin's nameserver, has the addresses of all members. A resolver with a stub zone needs them. If
  the origin is a stored zone, this name is added only if the zone lists it as a nameserver.

The *relay's names* have the addresses at which the ready members serve HTTPS, or those of all members if none
is ready. They are the names in `acme_domains`, and every origin that isn't a stored zone. Their addresses are
added to whatever else the name has, unless that is an address, an alias or a delegation.

The records are not replicated. Each node builds them from its own list of members. Outside clients get them
without the private addresses (see `inside`). Like an ALIAS, `acme_domains` asks to publish the members, so
its names and their nameserver keep the private addresses in a cluster that has no public one.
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
from aspen.dns.wire.message import AAAA, CNAME, NS, SRV, TXT, A
from aspen.dns.wire.name import ROOT, ancestor_offsets, label_offsets, relative_to
from aspen.dns.wire.rdata import character_strings
from aspen.dns.zones.zone import WILDCARD, MemoryZone, Node, ZoneReader, make_rrset

# The TTL of the records that are synthesized for cluster members. iroh uses the same value.
_DNS_MEMBERS_TTL_S: Final = 30
# The TTL of the names that follow the ready members.
_DNS_READY_TTL_S: Final = 10

_Ip = ipaddress.IPv4Address | ipaddress.IPv6Address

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
    dns_hosts: tuple[str, ...] = ()
    """The addresses at which clients reach its DNS listener."""
    web_hosts: tuple[str, ...] = ()
    """The addresses at which clients reach its HTTPS listeners."""
    web_names: tuple[bytes, ...] = ()
    """The lower-cased names in `acme_domains` that the member serves."""
    is_ready: bool = False

    @property
    def socket_addresses(self) -> Iterator[tuple[_Ip, int]]:
        """The addresses of the QUIC endpoint that can be published."""
        return ((address, port) for host, port in self.addresses for address in _parse_hosts([host]))

    @property
    def hosts(self) -> tuple[str, ...]:
        """The addresses of all its listeners."""
        return (*(host for host, _port in self.addresses), *self.dns_hosts, *self.web_hosts)

    def without_private_addresses(self) -> PublishedNode:
        return msgspec.structs.replace(
            self,
            addresses=tuple((host, port) for host, port in self.addresses if _public_hosts([host])),
            dns_hosts=_public_hosts(self.dns_hosts),
            web_hosts=_public_hosts(self.web_hosts),
        )


def _parse_hosts(hosts: Iterable[str]) -> Iterator[_Ip]:
    """Yield the addresses that can be published, which excludes host names and wildcard addresses."""
    for host in hosts:
        try:
            address = ipaddress.ip_address(host.partition("%")[0])
        except ValueError:
            continue
        if not address.is_unspecified:
            yield address


def _public_hosts(hosts: Iterable[str]) -> tuple[str, ...]:
    return tuple(str(address) for address in _parse_hosts(hosts) if address.packed not in PRIVATE_NETWORKS)


def _routable(addresses: Iterable[_Ip]) -> list[_Ip]:
    """Leave out loopback and link-local addresses, which would mislead a client on another machine."""
    return [address for address in addresses if not address.is_loopback and not address.is_link_local]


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
        """The records for outside clients."""
        self.nodes: tuple[PublishedNode, ...] = ()
        self.has_public_address = False
        self.blocks: dict[bytes, bytes] = {}
        """Precomputed answers by endpoint ID. The DHT fallback holds a reference, so update it in place."""
        self._visible: Sequence[PublishedNode] = ()
        """The members, with the addresses that the clients of this object may get."""
        self._names: dict[bytes, dict[bytes, Node]] = {}
        self._relays: dict[bytes, Node] = {}
        """The address records of each name in `acme_domains`."""
        self._origin_addresses: Node = {}

    def replace(self, nodes: Iterable[PublishedNode]) -> bool:
        """Replace the list of members, and return True if it has changed."""
        sorted_nodes = tuple(sorted(nodes, key=lambda node: node.node_id))
        if sorted_nodes == self.nodes:
            return False
        self.nodes = self._visible = sorted_nodes
        self.has_public_address = any(_public_hosts(node.hosts) for node in sorted_nodes)
        if self.public is self:
            self._visible = [node.without_private_addresses() for node in sorted_nodes]
        else:
            self.public.replace(sorted_nodes)
        self.blocks.clear()
        self.blocks.update(
            (node.public_key, _iroh_block(node)) for node in self._visible if any(node.socket_addresses)
        )
        self._names = {}
        self._origin_addresses = _relay_node(self._visible, allows_local=self._is_local)
        relay_names = {name for node in sorted_nodes for name in node.web_names}
        self._relays = {name: self._relay_addresses(name) for name in relay_names}
        return True

    @property
    def _is_local(self) -> bool:
        """Whether no listener can be reached from another machine, so that no client comes from there."""
        return not any(_routable(_parse_hosts(node.hosts)) for node in self.nodes)

    def _relay_addresses(self, name: bytes) -> Node:
        visible = [node for node in self._visible if name in node.web_names]
        complete = [node for node in self.nodes if name in node.web_names]
        return _relay_node(visible, allows_local=self._is_local) or _relay_node(complete, allows_local=False)

    def names(self, origin: bytes) -> Mapping[bytes, Node]:
        """Return the synthesized names under an origin. The relay's get their records from `addresses_at`."""
        names = self._names.get(origin)
        if names is None:
            relays = [
                name for name in self._relays if origin != ROOT and relative_to(name, origin) is not None
            ]
            names = {
                name[offset:]: {}
                for name in relays
                if name != origin
                for offset in (0, *ancestor_offsets(name, origin))
            }
            nameserver = _nameserver_node(self._visible, allows_local=True)
            if relays and not nameserver:
                nameserver = _nameserver_node(self.nodes, allows_local=False)
            if nameserver:
                names[child_name(DEFAULT_NAMESERVER, origin)] = nameserver
            names.update(_member_names(self._visible, origin))
            self._names[origin] = names
        return names

    def addresses_at(self, zone: ZoneReader, owner: bytes, node: Node | None) -> Node:
        """Return the ready members' addresses, if `owner` is one of the relay's names and `node` has none."""
        addresses = self._relays.get(owner)
        # Stub resolvers take a name of one label for a host in their search domains.
        if addresses is None and owner == zone.apex and isinstance(zone, MemoryZone) and _has_dot(owner):
            addresses = self._origin_addresses
        if not addresses or zone.apex == ROOT:
            return {}
        types = node or {}
        is_cut = NS in types and owner != zone.apex
        if A in types or AAAA in types or CNAME in types or is_cut or zone.alias(owner) is not None:
            return {}
        return addresses

    def apply_layer(self, zone: ZoneReader, owner: bytes, node: Node | None) -> Node | None:
        """Add the members' names as a `Layer`. Existing records take precedence."""
        if (owner == zone.apex or owner in self._relays) and (ready := self.addresses_at(zone, owner, node)):
            return {**(node or {}), **ready}
        if owner == child_name(DEFAULT_NAMESERVER, zone.apex) and not generates_nameserver(zone):
            return node
        return node or self.names(zone.apex).get(owner, node)


def generates_nameserver(zone: ZoneReader) -> bool:
    """Return True unless an origin's stored zone has other nameservers, or its own answer for `ns1`."""
    if isinstance(zone, MemoryZone):
        return True
    name = child_name(DEFAULT_NAMESERVER, zone.apex)
    servers = (zone.node(zone.apex) or {}).get(NS)
    is_listed = servers is not None and name in map(bytes.lower, servers.rdatas)
    return is_listed and not zone.node(name) and not zone.node(WILDCARD + zone.apex)


def _has_dot(name: bytes) -> bool:
    return len(label_offsets(name)) > 2  # The last label is the root's.


def _address_texts(node: PublishedNode) -> list[bytes]:
    socket_addresses = (
        f"{ip}:{port}" if ip.version == 4 else f"[{ip}]:{port}" for ip, port in node.socket_addresses
    )
    return [character_strings(f"addr={socket}".encode()) for socket in socket_addresses]


def _iroh_block(node: PublishedNode) -> bytes:
    names: dict[bytes, dict[int, SplitRRset]] = {}
    for text in _address_texts(node):
        add_record(names, _IROH, TXT, _DNS_MEMBERS_TTL_S, (text,))
    return pack_answers(names)


def _address_node(addresses: Iterable[_Ip], ttl_s: int = _DNS_MEMBERS_TTL_S) -> Node:
    rdatas: dict[int, list[bytes]] = {}
    for address in addresses:
        rdatas.setdefault(A if address.version == 4 else AAAA, []).append(address.packed)
    return {rrtype: make_rrset(rrtype, ttl_s, packed) for rrtype, packed in rdatas.items()}


def _nameserver_node(nodes: Sequence[PublishedNode], *, allows_local: bool) -> Node:
    """Return the address records of an origin's nameserver. Resolvers skip a dead member by themselves.

    With `allows_local`, a cluster that has only loopback and link-local addresses gets those.
    """
    addresses = [address for node in nodes for address, _ in node.socket_addresses]
    listening = [address for node in nodes for address in _parse_hosts(node.dns_hosts)]
    return _address_node(_routable([*addresses, *listening]) or (addresses if allows_local else []))


def _relay_node(nodes: Sequence[PublishedNode], *, allows_local: bool) -> Node:
    """Like `_nameserver_node`, but for one of the relay's names."""
    ready = [address for node in nodes if node.is_ready for address in _parse_hosts(node.web_hosts)]
    every = [address for node in nodes for address in _parse_hosts(node.web_hosts)]
    local = (ready or every) if allows_local else []
    return _address_node(_routable(ready) or _routable(every) or local, _DNS_READY_TTL_S)


def _member_names(nodes: Sequence[PublishedNode], origin: bytes) -> Iterator[tuple[bytes, Node]]:
    # `service_names` provides the contents of `service.<origin>`. The name is listed here so that the reply
    # cache doesn't take it for a missing name.
    yield _SERVICE_REGISTRY + origin, {}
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
            {rrtype: make_rrset(rrtype, _DNS_MEMBERS_TTL_S, rdatas) for rrtype, rdatas in records.items()},
        )
        yield _UDP + origin, {}  # An empty non-terminal.
