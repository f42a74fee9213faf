"""Keys of the key-value store as TXT records below `kv.<origin>`, for clusters that ask for it.

The key of a name is the configured prefix and the name's labels below the zone, the highest first, with
slashes between: `port.web.kv.<origin>` is `<prefix>web/port`. Names are folded, so only keys without
capitals are found. The value is one TXT record, cut into strings of 255 bytes; a key whose value is too
long has no data. A key `<prefix>web/*` is a wildcard, as any zone's (RFC 4592).

Authored zones of the same name or below it come first.
"""

from __future__ import annotations

from typing import Final, Protocol

from aspen.dns.wire.message import NS, SOA, TXT
from aspen.dns.wire.name import labels_of, relative_to
from aspen.dns.wire.rdata import character_strings
from aspen.dns.wire.rrset import RRset
from aspen.dns.zones.zone import MemoryZone, Node, ZoneReader
from aspen.limits import DNS_KV_TEXT_BYTES, DNS_KV_TTL_S, KV_KEY_BYTES

_KV: Final = b"\x02kv"


class Texts(Protocol):
    """The keys of the local replica."""

    def value(self, key: bytes) -> bytes | None: ...

    def any_under(self, prefix: bytes) -> bool:
        """Whether there is a key with this prefix."""
        ...


class KeyNames:
    """The names below `kv.<origin>`, read from the current keys."""

    def __init__(self, origin: ZoneReader, texts: Texts, prefix: bytes) -> None:
        self.apex = apex = _KV + origin.apex
        node = origin.node(origin.apex) or {}
        records = [(apex, kind, node[kind].ttl, rdata) for kind in (SOA, NS) for rdata in node[kind].rdatas]
        self.zone = MemoryZone(apex, records)
        """The zone that they lie in, with the origin's SOA and NS."""
        self._texts = texts
        self._prefix = prefix

    def over(self, own: ZoneReader, owner: bytes, node: Node | None) -> Node | None:
        """A layer that hides other names below `kv.<origin>`."""
        relative = relative_to(owner, self.apex)
        if relative is None:
            return node
        if not relative:
            return node or {}
        key = self._prefix + b"/".join(reversed(labels_of(relative + b"\x00")))
        if len(key) > KV_KEY_BYTES:
            return None
        value = self._texts.value(key)
        if value is None:
            return {} if self._texts.any_under(key + b"/") else None
        if len(value) > DNS_KV_TEXT_BYTES:
            return {}
        return {TXT: RRset(DNS_KV_TTL_S, (character_strings(value),))}
