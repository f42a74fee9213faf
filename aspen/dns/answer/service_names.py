"""Registered services in DNS, below `service.<origin>`:

- `web.service.<origin>`: A, AAAA and SRV of the instances of `web` whose checks pass, in rotating order. Of
  more than `SERVICE_ANSWERS`, each answer has a part, so that it fits into a datagram.
- `blue.web.service.<origin>`: of those with the tag `blue`.
- `_web._tcp.service.<origin>`, and the same with `_udp`: SRV alone (RFC 2782).
- `<id>.id.web.service.<origin>`: one instance; the target of its SRV record.

Names of an authored zone come first.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Mapping, Sequence
from ipaddress import ip_address
from operator import attrgetter
from struct import Struct
from typing import Final, NamedTuple, Protocol

from aspen.dns.wire.message import AAAA, SRV, A
from aspen.dns.wire.name import labels_of, relative_to
from aspen.dns.wire.rrset import RRset
from aspen.dns.zones.zone import WILDCARD, Node, ZoneReader
from aspen.limits import SERVICE_ANSWERS
from aspen.operations.registry import INSTANCES_LABEL, ServiceInstance

_SERVICE: Final = b"\x07service"
_PROTOCOLS: Final = frozenset({b"_tcp", b"_udp"})
_INSTANCES: Final = INSTANCES_LABEL.encode()
_SRV: Final = Struct(">HHH")
_PRIORITY: Final = 1


class Instance(NamedTuple):
    """An instance with the octets of its records, made when it is read, not with each answer."""

    name: str
    tags: tuple[str, ...]
    passing: bool
    ttl_s: int
    addresses: Mapping[int, tuple[bytes, ...]]
    """A and AAAA → RDATA."""
    srv: bytes
    """RDATA without the end that all instances of a service share; empty without a port."""


def prepared(name: str, instance: ServiceInstance) -> Instance:
    packed = [ip_address(each).packed for each in instance.addresses]
    addresses = {kind: tuple(ip for ip in packed if len(ip) == size) for kind, size in ((A, 4), (AAAA, 16))}
    port = instance.port
    srv = _SRV.pack(_PRIORITY, instance.weight, port) + _label(name.encode()) if port else b""
    return Instance(name, instance.tags, instance.passing, instance.ttl_s, addresses, srv)


class Instances:
    """The instances of one service."""

    __slots__ = ("_all", "_tagged", "passing")

    def __init__(self, instances: Sequence[Instance] = ()) -> None:
        """In the order of their ids."""
        self._all = instances
        self.passing = [each for each in instances if each.passing]
        self._tagged: dict[str, list[Instance]] | None = None

    def __bool__(self) -> bool:
        return bool(self._all)

    def tagged(self, tag: str) -> Sequence[Instance] | None:
        """Those with a tag whose checks pass; None if none has it, passing or not."""
        if self._tagged is None:
            self._tagged = {}
            for each in self._all:
                for other in each.tags:
                    found = self._tagged.setdefault(other, [])
                    if each.passing:
                        found.append(each)
        return self._tagged.get(tag)

    def find(self, name: str) -> Instance | None:
        at = bisect_left(self._all, name, key=attrgetter("name"))
        return self._all[at] if at < len(self._all) and self._all[at].name == name else None


class Registry(Protocol):
    """The services of the local replica."""

    def instances(self, service: bytes) -> Instances: ...

    def any(self) -> bool:
        """Whether there are services."""
        ...


def covers(name: bytes, origin: bytes) -> bool:
    """Whether a folded name is `service.<origin>` or below it."""
    return relative_to(name, _SERVICE + origin) is not None


class ServiceNames:
    """The names, read from the current registry."""

    def __init__(self, registry: Registry, *, takes_turns: bool = True) -> None:
        """Unless it `takes_turns`, each answer has the first instances."""
        self._registry = registry
        self._instances = registry.instances
        self._takes_turns = takes_turns
        self._turn = 0

    def without_turns(self) -> ServiceNames:
        """The same names, for one who compares an answer with the last one."""
        return ServiceNames(self._registry, takes_turns=False)

    def over(self, own: ZoneReader, owner: bytes, node: Node | None) -> Node | None:
        """A layer of an origin."""
        if node or not covers(owner, own.apex):
            return node
        if node is None and not self._registry.any() and own.node(WILDCARD + own.apex) is not None:
            return None  # while there are no services, these names are the wildcard's
        found = self.node(owner, own.apex)
        return node if found is None else found

    def node(self, owner: bytes, origin: bytes) -> Node | None:
        """The records of a folded name that `covers` holds for."""
        relative = owner[: len(owner) - len(_SERVICE) - len(origin)]
        match labels_of(relative + b"\x00")[::-1]:
            case []:
                return {}
            case [protocol] if protocol in _PROTOCOLS:
                return {}
            case [protocol, service] if protocol in _PROTOCOLS:
                if not service.startswith(b"_") or not (found := self._instances(service[1:])):
                    return None
                node = self._node(found.passing, service[1:], origin)
                return {SRV: node[SRV]} if SRV in node else {}
            case [service]:
                found = self._instances(service)
                return self._node(found.passing, service, origin) if found else None
            case [service, selected] if selected == _INSTANCES:
                return {} if self._instances(service) else None
            case [service, selected]:
                tagged = self._instances(service).tagged(selected.decode("latin-1"))
                return None if tagged is None else self._node(tagged, service, origin)
            case [service, selected, name] if selected == _INSTANCES:
                one = self._instances(service).find(name.decode("latin-1"))
                if one is None:
                    return None
                node = self._node([one] if one.passing else (), service, origin)
                return {rrtype: node[rrtype] for rrtype in (A, AAAA) if rrtype in node}
            case _:
                return None

    def _node(self, passing: Sequence[Instance], service: bytes, origin: bytes) -> Node:
        """The records of instances. If there are none, the name exists without data."""
        if not passing:
            return {}
        passing = self._part(passing) if self._takes_turns else passing[:SERVICE_ANSWERS]
        ttl = min(each.ttl_s for each in passing)
        below = _label(_INSTANCES) + _label(service) + _SERVICE + origin
        rdatas = {
            rrtype: dict.fromkeys(rdata for each in passing for rdata in each.addresses[rrtype])
            for rrtype in (A, AAAA)
        }
        rdatas[SRV] = dict.fromkeys(each.srv + below for each in passing if each.srv)
        return {rrtype: RRset(ttl, tuple(unique)) for rrtype, unique in rdatas.items() if unique}

    def _part(self, passing: Sequence[Instance]) -> Sequence[Instance]:
        # Counting won't do: clients ask for A and AAAA in turn, and would always get the same part of each.
        self._turn = (self._turn * 1_103_515_245 + 12_345) & 0x7FFF_FFFF
        turn, parts = self._turn >> 8, -(-len(passing) // SERVICE_ANSWERS)
        passing = passing[turn % parts :: parts]
        first = turn // parts % len(passing)
        return [*passing[first:], *passing[:first]]


def _label(text: bytes) -> bytes:
    return bytes((len(text),)) + text
