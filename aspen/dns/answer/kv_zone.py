"""Exposes the key-value store as TXT records under `kv.<origin>`, if `kv_prefix` is configured.

A name maps to a key by reversing its labels, joining them with slashes and prepending the prefix. For
example, `port.web.kv.<origin>` maps to `<prefix>web/port`. Names are lower-cased first, so keys that contain
capital letters can't be queried. A key such as `<prefix>web/*` acts as a wildcard (RFC 4592).

The value becomes one TXT record, split into 255-byte strings. If the value is too long, the answer is NODATA.
A stored zone at or below `kv.<origin>` takes precedence.
"""

from __future__ import annotations

from copy import copy
from typing import Final, Protocol

from aspen.base.limits import DNS_KV_TEXT_BYTES, KV_KEY_BYTES
from aspen.dns.wire.message import NS, SOA, TXT
from aspen.dns.wire.name import relative_to, split_labels
from aspen.dns.wire.rdata import character_strings
from aspen.dns.wire.rrset import RRset
from aspen.dns.zones.zone import MemoryZone, Node, ZoneReader

# The TTL of TXT records that expose the key-value store.
_DNS_KV_TTL_S: Final = 5

_KV: Final = b"\x02kv"


class KvSource(Protocol):
    """Read access to the key-value store in the local replica."""

    def value(self, key: bytes) -> bytes | None: ...

    def any_under(self, prefix: bytes) -> bool:
        """Return True if any key starts with `prefix`."""
        ...


class KvSubtree:
    """The `kv.<origin>` subtree. Every lookup reads the key-value store."""

    def __init__(self, origin: ZoneReader, store: KvSource, prefix: bytes) -> None:
        self.apex = _KV + origin.apex
        node = origin.node(origin.apex) or {}
        records = [
            (self.apex, rrtype, node[rrtype].ttl, rdata)
            for rrtype in (SOA, NS)
            for rdata in node[rrtype].rdatas
        ]
        self.zone = MemoryZone(self.apex, records)
        """A zone for the subtree, which contains only copies of the origin's SOA and NS records."""
        self.store = store
        self._prefix = prefix

    def reading_from(self, store: KvSource) -> KvSubtree:
        subtree = copy(self)
        subtree.store = store
        return subtree

    def apply_layer(self, zone: ZoneReader, owner: bytes, node: Node | None) -> Node | None:
        """Add the keys as a `Layer`. They replace any other records below `kv.<origin>`.

        Return None if the name doesn't exist, and an empty node if it exists but has no records.
        """
        relative = relative_to(owner, self.apex)
        if relative is None:
            return node
        if not relative:  # The name is `kv.<origin>` itself.
            return node or {}
        key = self._prefix + b"/".join(reversed(split_labels(relative + b"\x00")))
        if len(key) > KV_KEY_BYTES:
            return None
        value = self.store.value(key)
        if value is None:
            # A prefix of other keys is an empty non-terminal.
            return {} if self.store.any_under(key + b"/") else None
        if len(value) > DNS_KV_TEXT_BYTES:
            return {}
        return {TXT: RRset(_DNS_KV_TTL_S, (character_strings(value),))}
