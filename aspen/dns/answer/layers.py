"""Combines a zone's stored records with records that are synthesized at query time.

Synthesized records come from *layers*. A layer is a function that receives the records found so far for a
name (its *node*) and returns the records to serve. Layers are applied in this order:

| layer | adds | scope |
|---|---|---|
| `KvSubtree.apply_layer` | the key-value store as TXT | below `kv.<origin>` |
| `MemberRecords.apply_layer` | cluster members | a pkarr origin, except `service.<origin>` |
| `ServiceNames.apply_layer` | registered services | at and below `service.<origin>` |
| `OnlineZone.apply_layer` | DNSKEY and related types | the apex of an origin that uses online signing |
| `with_dnssec_records` | RRSIG, NSEC and DNSKEY | a signed zone, if the query is for one of these types |

`lookup.locate` selects the first three based on the name. The last two also depend on the query.
"""

from __future__ import annotations

from collections.abc import Callable

from aspen.dns.zones.zone import Node, ZoneReader

Layer = Callable[[ZoneReader, bytes, Node | None], Node | None]
"""Takes the base zone, a lower-cased name and its records so far, and returns the records to serve."""


class ServedZone:
    """A zone together with its layers. It may hold a database reader, so it must not outlive the query."""

    def __init__(self, base: ZoneReader) -> None:
        self.apex = base.apex
        self.base = base
        """The stored or configured zone, which also provides the settings and signatures."""
        self.governor = base
        """The zone whose consistency mode and query ACL apply. For a configured zone, it may be another."""
        self.layers: list[Layer] = []
        self.reads_kv_store = False
        """True if a layer reads the key-value store, which includes the registered services."""
        self.lists_services = False
        """True if a layer adds the registered services."""

    def node(self, owner: bytes) -> Node | None:
        node = self.base.node(owner)
        for layer in self.layers:
            node = layer(self.base, owner, node)
        return node


def with_dnssec_records(base: ZoneReader, owner: bytes, node: Node | None) -> Node | None:
    """Add a name's DNSSEC records as a `Layer`."""
    signed = base.signed
    return {**node, **signed.dnssec_node(owner)} if node and signed is not None else node
