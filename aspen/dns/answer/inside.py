"""Decides whether a client is *inside*. Only such clients get services and the members' private addresses.

A client is inside if it has a private address, may use forwarding, or is in a view. A view for everybody
doesn't count, because that is how split-horizon DNS names the outside. As for views, the subnet that a
trusted resolver reports stands in for the resolver's address, and an unknown address is outside.

The other clients get the answers of a cluster without services, whose members have only public addresses (see
`AnswerContext.seen_from_outside`). Not even a negative answer tells them which services exist.
"""

from __future__ import annotations

from typing import Final

from aspen.base.networks import PRIVATE_NETWORK_LIST
from aspen.dns.answer.views import NO_VIEW, Subnet, ViewNames, ViewTable
from aspen.dns.zones.views import ViewDefinition

_IPV4_BYTES: Final = 4
_OCTET_BITS: Final = 8


class Inside:
    """The inside clients of one node. Addresses are packed."""

    def __init__(self, forward_for: tuple[str, ...] = ()) -> None:
        self._networks = ViewTable(
            {"private": ViewDefinition(PRIVATE_NETWORK_LIST), "forwarded": ViewDefinition(forward_for)}
        )
        self._by_first_octet = [self._decide_octet(octet) for octet in range(1 << _OCTET_BITS)]
        """Spares most queries a search. It has None where the rest of an IPv4 address matters."""

    def has(self, table: ViewTable, views: ViewNames, client: bytes, subnet: Subnet | None) -> bool:
        """Return True if a client is inside. `views` are those that `table` has selected for it."""
        if subnet is None:
            is_listed = self._has_address(client)
        else:
            is_listed = self._networks.number_of_subnet(subnet) != NO_VIEW
        return is_listed or (len(views) > 0 and not table.catch_all.issuperset(views))

    def scope_bits(self, table: ViewTable, subnet: Subnet) -> int:
        """Like `table.scope_bits`, but the scope also lies entirely inside or outside."""
        return max(table.scope_bits(subnet), self._networks.scope_bits(subnet))

    def _has_address(self, address: bytes) -> bool:
        known = self._by_first_octet[address[0]] if len(address) == _IPV4_BYTES else None
        return self._networks.number_of(address) != NO_VIEW if known is None else known

    def _decide_octet(self, octet: int) -> bool | None:
        first = bytes((octet, 0, 0, 0))
        is_uniform = self._networks.scope_bits(Subnet(first, _OCTET_BITS)) <= _OCTET_BITS
        return self._networks.number_of(first) != NO_VIEW if is_uniform else None
