"""The zone that answers a name: its own records, and layers of records that are made while answering.

Each layer gets the node that lies beneath it, and returns the node to be served. From the lowest:

| layer | adds | where |
|---|---|---|
| `KeyNames.over` | keys as TXT | below `kv.<origin>` |
| `LiveNodes.over` | the cluster's nodes | in an origin, but for `service.<origin>` |
| `ServiceNames.over` | registered services | at and below `service.<origin>` |
| `OnlineZone.over` | DNSKEY and the like | at an origin that is signed while answering |
| `with_dnssec_records` | RRSIG, NSEC, DNSKEY | in a signed zone, if they are asked for |

`lookup.locate` lays the first three for a name; the last two depend on the query.
"""

from __future__ import annotations

from collections.abc import Callable

from aspen.dns.zones.zone import Node, ZoneReader

Layer = Callable[[ZoneReader, bytes, Node | None], Node | None]
"""The zone's own records, a folded name, and its node so far → its node."""


class ServedZone:
    """It holds a reader, so it must not outlive its answer."""

    def __init__(self, own: ZoneReader) -> None:
        self.apex = own.apex
        self.own = own
        """As it is stored or configured, with its settings and signatures."""
        self.layers: list[Layer] = []
        self.reads_keys = False
        """Whether a layer reads the key-value store. UDP workers aren't told of changed keys."""
        self.takes_turns = False
        """Whether the same query gets different answers, so that none may be cached."""

    def node(self, owner: bytes) -> Node | None:
        node = self.own.node(owner)
        for layer in self.layers:
            node = layer(self.own, owner, node)
        return node


def with_dnssec_records(own: ZoneReader, owner: bytes, node: Node | None) -> Node | None:
    signed = own.signed
    return {**node, **signed.dnssec_node(owner)} if node and signed is not None else node
