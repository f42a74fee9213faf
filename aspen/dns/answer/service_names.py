"""Serves registered services in DNS, under `service.<origin>`.

- `web.service.<origin>` has A, AAAA and SRV records for all healthy instances of `web`.
- `blue.web.service.<origin>` is the same, restricted to instances with the tag `blue`. A tag such as `v1.2`
  takes several labels.
- `_web._blue.service.<origin>` has only the SRV records for that tag (RFC 2782). The protocols `_tcp` and
  `_udp` select all instances, unless some instance has the protocol as a tag. That instance needn't be
  healthy, or else its failure would publish the ports of the other protocol.
- `<id>.id.web.service.<origin>` has the addresses of one instance. It is the target of that instance's SRV
  record. If the ID isn't a host name label, `_instance_label` derives one.

Records in a stored zone take precedence.

An RRset must fit in a TCP message. If it would exceed `SERVICE_RRSET_BYTES`, it ends with the last instance
that fits, in the order of their IDs. That choice is stable, so load balancers don't see instances come and
go, and the RRset needs only one signature. `lookup` rotates the records of each answer.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from hashlib import sha256
from ipaddress import ip_address
from struct import Struct
from typing import Final, NamedTuple, Protocol

from aspen.base.limits import DNS_LABEL_BYTES, SERVICE_RRSET_BYTES
from aspen.dns.wire.message import AAAA, SRV, A
from aspen.dns.wire.name import relative_to, split_labels
from aspen.dns.wire.rrset import RRset
from aspen.dns.wire.writer import RECORD_OVERHEAD_BYTES
from aspen.dns.zones.zone import WILDCARD, Node, ZoneReader
from aspen.operations.registry import INSTANCES_LABEL, ServiceInstance, is_label

# For each service, it also keeps the finished records for this many combinations of origin and tag.
_SERVICE_CACHE_NODES: Final = 8

_SERVICE: Final = b"\x07service"
_PROTOCOLS: Final = frozenset({b"_tcp", b"_udp"})
_INSTANCES_LABEL: Final = INSTANCES_LABEL.encode()
_SRV: Final = Struct(">HHH")  # Priority, weight, port.
_PRIORITY: Final = 1
_PUNCTUATION: Final = re.compile(r"[^a-z0-9]+")
_DIGEST_CHARS: Final = 10


class Instance(NamedTuple):
    """A service instance with its RDATA, which is encoded once rather than for every answer."""

    label: bytes
    """The label that stands for the instance's ID."""
    tags: tuple[bytes, ...]
    """In lower case."""
    passing: bool
    """True if the instance is healthy."""
    ttl_s: int
    ipv4: tuple[bytes, ...]
    ipv6: tuple[bytes, ...]
    """The RDATA of its A and AAAA records."""
    srv: bytes
    """The SRV RDATA up to the target's first label, or empty if the instance has no port."""


def encode_instance(name: str, instance: ServiceInstance) -> Instance:
    """Encode the DNS records of a registered instance."""
    packed = [ip_address(address).packed for address in instance.addresses]
    ipv4 = tuple(address for address in packed if len(address) == 4)
    ipv6 = tuple(address for address in packed if len(address) == 16)
    port = instance.port
    label = _instance_label(name).encode()
    srv = _SRV.pack(_PRIORITY, instance.weight, port) + _label(label) if port else b""
    # A tag with an asterisk could act as a wildcard, so it has no name in DNS.
    tags = tuple([tag.encode().lower() for tag in instance.tags if "*" not in tag])
    return Instance(label, tags, instance.passing, instance.ttl_s, ipv4, ipv6, srv)


def _instance_label(instance_id: str) -> str:
    """Return a host name label for an ID, because resolvers discard SRV targets with other characters.

    The digest keeps IDs such as `web:1` and `web.1` apart.
    """
    if is_label(instance_id):
        return instance_id
    digest = sha256(instance_id.encode()).hexdigest()[:_DIGEST_CHARS]
    return _PUNCTUATION.sub("-", f"{instance_id}-{digest}")[-DNS_LABEL_BYTES:].lstrip("-")


class Instances:
    """The instances of one service."""

    __slots__ = ("_all", "_tagged", "by_label", "nodes", "passing", "version")

    def __init__(self, instances: Sequence[Instance] = (), version: int = 0) -> None:
        """`instances` must be sorted by ID."""
        self._all = instances
        self.version = version
        """A hash that identifies these instances for a cache, without keeping them in memory."""
        self.passing = [instance for instance in instances if instance.passing]
        self.by_label = {instance.label: instance for instance in instances}
        self._tagged: dict[bytes, list[Instance]] | None = None
        self.nodes: dict[tuple[bytes, bytes], Node] = {}
        """A cache of the records for these instances, by origin and tag. The tag is empty for all of them."""

    def __bool__(self) -> bool:
        return bool(self._all)

    def tagged(self, tag: bytes) -> Sequence[Instance] | None:
        """Return the healthy instances with a tag, or None if no instance has the tag, healthy or not."""
        return self._by_tag().get(tag)

    def _by_tag(self) -> dict[bytes, list[Instance]]:
        if self._tagged is None:
            self._tagged = {}
            for instance in self._all:
                for instance_tag in instance.tags:
                    healthy = self._tagged.setdefault(instance_tag, [])
                    if instance.passing:
                        healthy.append(instance)
        return self._tagged

    def has_tag_below(self, suffix: bytes) -> bool:
        """Return True if a tag ends with these labels, as `v1.2` does with `2`."""
        ending = b"." + suffix
        return any(tag.endswith(ending) for tag in self._by_tag())


class Registry(Protocol):
    """Read access to the registered services in the local replica."""

    def instances(self, service: bytes) -> Instances: ...

    def any(self) -> bool:
        """Return True if at least one service is registered."""
        ...


def is_service_name(name: bytes, origin: bytes) -> bool:
    """Return True if a lower-cased name is at or below `service.<origin>`."""
    return relative_to(name, _SERVICE + origin) is not None


class ServiceNames:
    """The `service.<origin>` subtree. Every lookup asks the registry."""

    def __init__(self, registry: Registry) -> None:
        self.registry = registry
        self._instances = registry.instances

    def apply_layer(self, zone: ZoneReader, owner: bytes, node: Node | None) -> Node | None:
        """Add the services as a `Layer`. Existing records take precedence."""
        if node or not is_service_name(owner, zone.apex):
            return node
        if node is None and zone.node(WILDCARD + zone.apex) is not None and not self.registry.any():
            # With no services registered, treat `service.<origin>` as nonexistent, so that the zone's
            # wildcard still matches the names below it.
            return None
        service_node = self.node(owner, zone.apex)
        return node if service_node is None else service_node

    def node(self, owner: bytes, origin: bytes) -> Node | None:
        """Return the records of a lower-cased name at or below `service.<origin>`.

        Return None if the name doesn't exist, and an empty node if it exists without records.
        """
        relative = owner[: len(owner) - len(_SERVICE) - len(origin)]
        labels = split_labels(relative + b"\x00")
        if not labels:
            return {}
        service = labels.pop()
        if service.startswith(b"_"):
            return self._rfc2782_node(labels, service, origin)
        instances = self._instances(service)
        if not instances:
            return None
        if labels == [_INSTANCES_LABEL]:
            return {}
        if len(labels) == 2 and labels[1] == _INSTANCES_LABEL:
            instance = instances.by_label.get(labels[0])
            if instance is not None:
                addresses = ((A, instance.ipv4), (AAAA, instance.ipv6)) if instance.passing else ()
                return {rrtype: RRset(instance.ttl_s, rdatas) for rrtype, rdatas in addresses if rdatas}
        tag = b".".join(labels)
        node = _service_node(instances, service, origin, tag)
        # An ancestor of an existing name must exist too, or resolvers would stop there (RFC 8020).
        return {} if node is None and instances.has_tag_below(tag) else node

    def _rfc2782_node(self, labels: list[bytes], protocol: bytes, origin: bytes) -> Node | None:
        """Like `node`, for the name `<labels>.<protocol>.service.<origin>`."""
        if not labels:
            return {}  # Some service may have this tag.
        if len(labels) > 1 or not labels[0].startswith(b"_"):
            return None
        service = labels[0][1:]
        instances = self._instances(service)
        if not instances or protocol == b"_":
            return None
        node = _service_node(instances, service, origin, protocol[1:])
        if node is None and protocol in _PROTOCOLS:
            node = _service_node(instances, service, origin)
        if node is None:
            return None
        return {SRV: node[SRV]} if SRV in node else {}


def _service_node(instances: Instances, service: bytes, origin: bytes, tag: bytes = b"") -> Node | None:
    """Return the records of a service's healthy instances, or only of those with a tag.

    Return None if no instance has the tag.
    """
    node = instances.nodes.get((origin, tag))
    if node is None:
        passing = instances.tagged(tag) if tag else instances.passing
        if passing is None:
            return None
        if len(instances.nodes) >= _SERVICE_CACHE_NODES:
            instances.nodes.clear()
        node = _build_node(passing, service, origin)
        instances.nodes[origin, tag] = node
    return node


def _build_node(passing: Sequence[Instance], service: bytes, origin: bytes) -> Node:
    """Return the records for some instances. Without instances, the name exists but has no records."""
    if not passing:
        return {}
    ttl = min(instance.ttl_s for instance in passing)
    target_suffix = _label(_INSTANCES_LABEL) + _label(service) + _SERVICE + origin
    rdatas = {
        A: _fit_rrset(rdata for instance in passing for rdata in instance.ipv4),
        AAAA: _fit_rrset(rdata for instance in passing for rdata in instance.ipv6),
        SRV: _fit_rrset(instance.srv + target_suffix for instance in passing if instance.srv),
    }
    return {rrtype: RRset(ttl, fitting) for rrtype, fitting in rdatas.items() if fitting}


def _fit_rrset(rdatas: Iterable[bytes]) -> tuple[bytes, ...]:
    """Return the first distinct records that fit in `SERVICE_RRSET_BYTES`."""
    fitting = []
    size = 0
    for rdata in dict.fromkeys(rdatas):
        size += RECORD_OVERHEAD_BYTES + len(rdata)
        if size > SERVICE_RRSET_BYTES:
            break
        fitting.append(rdata)
    return tuple(fitting)


def _label(text: bytes) -> bytes:
    return bytes((len(text),)) + text
