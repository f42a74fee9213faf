"""Validates the lists of trusted networks, such as `proxy_from` and `dns_server.subnet_from`."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from ipaddress import IPv6Network, ip_network
from typing import Final

from aspen.base.limits import CONFIG_TEXT_CHARS
from aspen.base.networks import NEGATION, Networks, exclusions_error, is_negated
from aspen.config.values import short_repr, shortened

_LOCALHOST: Final = Networks(["127.0.0.1", "::1"])
_SHORTEST_PREFIX: Final = {4: 8, 6: 16}
"""By IP version, the widest public network that could still belong to one organization."""
_LOCAL_IPV6: Final = (IPv6Network("fc00::/7"), IPv6Network("fe80::/10"))
_IPV4_MAPPED: Final = IPv6Network("::ffff:0:0/96")


def client_address_errors(proxy_from: Sequence[str], subnet_from: Sequence[str]) -> Iterator[str]:
    for setting, networks in (("proxy_from", proxy_from), ("dns_server.subnet_from", subnet_from)):
        yield from own_network_errors(setting, networks, "would let strangers choose their address")


def own_network_errors(setting: str, entries: Sequence[str], danger: str) -> Iterator[str]:
    """Check a list of trusted networks. `danger` says what a network that is too wide does."""
    yield from only_negations_errors(setting, entries)
    for text in entries:
        if (error := _own_network_error(text, danger)) is not None:
            yield f"{setting}: {short_repr(text)} {error}"


def only_negations_errors(setting: str, entries: Sequence[str]) -> Iterator[str]:
    if error := exclusions_error(entries):
        yield f"{setting} {error}"


def _own_network_error(text: str, danger: str) -> str | None:
    try:
        network = ip_network(text.removeprefix(NEGATION), strict=False)
    except ValueError:
        return "is not an address or a network such as 10.0.0.0/8"
    if isinstance(network, IPv6Network) and network.subnet_of(_IPV4_MAPPED):
        return "is an IPv4-mapped network, which matches no client: write it in IPv4 notation"
    is_local = isinstance(network, IPv6Network) and any(map(network.subnet_of, _LOCAL_IPV6))
    if not is_local and not is_negated(text) and network.prefixlen < _SHORTEST_PREFIX[network.version]:
        return f"{danger}: list only your own networks, such as 10.0.0.0/8"
    return None


def describe_networks(entries: Sequence[str], separator: str = ", ") -> str:
    """Describe whom a valid address list admits, as in "10.0.0.0/8 except 10.9.0.0/16"."""

    def join(texts: Sequence[str]) -> str:
        return shortened(separator.join(texts), CONFIG_TEXT_CHARS)

    entries = [text.strip() for text in entries]
    admitted = Networks(entries)
    if not admitted:
        return "nobody"
    negated = [text.removeprefix(NEGATION) for text in entries if is_negated(text)]
    listed = [text for text in entries if not is_negated(text)]
    if not negated:
        return join(listed)
    if admitted.overlaps(Networks(negated)):  # An exception has an exception of its own.
        return f"{join(entries)} (the longest prefix decides)"
    return f"{join(listed) or 'everybody'} except {join(negated)}"


def proxy_warnings(proxy_from: Sequence[str], *, has_admin_listener: bool) -> Iterator[str]:
    """Yield the warnings about a `proxy_from` that has passed `client_address_errors`."""
    if Networks(proxy_from).overlaps(_LOCALHOST) and not has_admin_listener:
        yield (
            "proxy_from includes localhost, so commands on this machine can't reach http_addr: "
            'set admin_addr = "127.0.0.1:8081", or let the proxy connect from 127.0.0.2 and list only that'
        )
