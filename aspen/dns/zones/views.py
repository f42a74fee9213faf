"""The definitions of views, which `aspen.state.zones.view_definitions` stores.

A *view* names a group of clients for the whole cluster. A zone may have a *variant* for a view, which those
clients see in its place. `aspen.dns.answer.views` decides which views a client is in.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from ipaddress import IPv4Network, IPv6Network, ip_interface
from typing import Final

import msgspec

from aspen.base.limits import VIEW_KEYS, VIEW_NETWORKS, VIEW_SECONDARIES, VIEWS
from aspen.base.networks import NEGATION, exclusions_error, is_negated
from aspen.dns.text.tokens import parse_name
from aspen.dns.wire.name import ROOT, name_to_text
from aspen.errors import InputError, ViewError

_IPV4_MAPPED_BITS: Final = 96
_QUOTED_CHARS: Final = 60
"""How much of an invalid value an error message repeats."""


class ViewDefinition(msgspec.Struct, frozen=True):
    """The clients of a view."""

    networks: tuple[str, ...] = ()
    """Queries from these networks are answered from the view. Transfers and updates ignore them."""
    keys: tuple[str, ...] = ()
    """Queries, transfers and updates that are signed with one of these TSIG keys use the view."""
    secondaries: tuple[str, ...] = ()
    """Transfers and updates from these addresses use the view."""

    def selectors(self) -> Iterator[str]:
        """Describe each network, key and secondary, as in `the network 10.0.0.0/8`."""
        yield from (f"the network {network}" for network in self.networks if not is_negated(network))
        yield from (f"the key {key}" for key in self.keys)
        yield from (f"the secondary {address}" for address in self.secondaries)


def normalize_view(definition_untrusted: ViewDefinition) -> ViewDefinition:
    """Validate user input, write each entry in its canonical form and drop duplicates.

    Raises `InputError`.
    """
    definition = definition_untrusted
    _check_count(len(definition.networks), VIEW_NETWORKS, "networks")
    _check_count(len(definition.keys), VIEW_KEYS, "keys")
    _check_count(len(definition.secondaries), VIEW_SECONDARIES, "secondaries")
    networks = tuple(dict.fromkeys(map(_normalize_entry, definition.networks)))
    if error := exclusions_error(networks):
        raise InputError(f"the view {error}")
    return ViewDefinition(
        networks=networks,
        keys=tuple(dict.fromkeys(map(_parse_key_name, definition.keys))),
        secondaries=tuple(dict.fromkeys(map(parse_address, definition.secondaries))),
    )


def check_totals(views: Mapping[str, ViewDefinition]) -> None:
    """Raise `InputError` if the views together exceed a limit."""
    definitions = views.values()
    _check_count(len(views), VIEWS, "views")
    _check_count(sum(len(view.networks) for view in definitions), VIEW_NETWORKS, "networks in views")
    _check_count(sum(len(view.keys) for view in definitions), VIEW_KEYS, "keys in views")
    _check_count(sum(len(view.secondaries) for view in definitions), VIEW_SECONDARIES, "secondaries in views")


def check_conflicts(name: str, views: Mapping[str, ViewDefinition]) -> None:
    """Raise `ViewError.Conflict` if a view shares a network, a key or a secondary with another."""
    own = set(views[name].selectors())
    for other, definition in views.items():
        for selector in definition.selectors():
            if other != name and selector in own:
                raise ViewError.Conflict(
                    f"{selector} belongs to the view {other}: remove it from there first"
                )


def parse_network(text: str) -> IPv4Network | IPv6Network:
    """Parse a network or a single address. IPv4-mapped ones are converted to IPv4. Raises `InputError`."""
    quoted = repr(text[:_QUOTED_CHARS])
    try:
        interface = ip_interface(text)
    except ValueError:
        raise InputError(f"{quoted} is not a valid IP address or network, such as 10.0.0.0/8") from None
    if "%" in text:
        raise InputError(f"{quoted} names an interface, which a view can't match")
    network = interface.network
    if int(interface) != int(network.network_address):
        # Silently widening a mistyped network could show internal names to other clients.
        raise InputError(f"{quoted} has host bits set: write {network}, or {interface.ip} for one address")
    if isinstance(network, IPv6Network) and (mapped := network.network_address.ipv4_mapped) is not None:
        return IPv4Network((mapped, network.prefixlen - _IPV4_MAPPED_BITS))
    return network


def parse_address(text: str) -> str:
    """Return the canonical form of a single IP address. Raises `InputError`."""
    error = InputError(f"{text[:_QUOTED_CHARS]!r} is not a single IP address, such as 192.0.2.53")
    try:
        network = parse_network(text)
    except InputError:
        raise error from None
    if network.num_addresses > 1:
        raise error
    return str(network.network_address)


def _normalize_entry(text: str) -> str:
    network = str(parse_network(text.removeprefix(NEGATION)))
    return NEGATION + network if is_negated(text) else network


def _parse_key_name(text: str) -> str:
    try:
        return name_to_text(parse_name(text, ROOT).lower())
    except InputError as error:
        raise InputError(f"{text[:_QUOTED_CHARS]!r} is not a valid key name: {error}") from None


def _check_count(count: int, limit: int, what: str) -> None:
    if count > limit:
        raise InputError(f"a cluster can have at most {limit:,} {what}")
