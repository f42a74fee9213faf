"""The ACLs of a zone for transfers and dynamic updates, and warnings about those that allow more than meant.

An entry is `NETWORK`, which allows every request from that network, or `NETWORK#KEY`, which allows a request
only if it comes from that network and is signed with that TSIG key. A zone's lists of keys allow signed
requests from any address. A request needs to match one entry of either list.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import lru_cache
from ipaddress import IPv4Network, IPv6Network, collapse_addresses, ip_network
from typing import Final, NamedTuple

import msgspec

from aspen.dns.text.tokens import parse_name
from aspen.dns.wire.name import ROOT, name_to_text
from aspen.dns.wire.networks import Networks
from aspen.dns.zones.zone import ZoneSettings
from aspen.errors import ConfigError, InputError
from aspen.limits import ZONE_ACLS_CACHED

OPEN_UPDATES: Final = "open-updates"
ADDRESS_OR_KEY: Final = "address-or-key"
_ALL_IPV4: Final = IPv4Network("0.0.0.0/0")
_GLOBAL_IPV6: Final = IPv6Network("2000::/3")
"""Global unicast addresses (RFC 3587)."""


class Acl:
    """A parsed list of entries."""

    def __init__(self, entries: tuple[str, ...]) -> None:
        """Raises `ConfigError` if an entry is invalid."""
        by_key: dict[str | None, list[str]] = {}
        for entry in entries:
            network, separator, key = entry.partition("#")
            by_key.setdefault(_key_name(key, entry) if separator else None, []).append(network)
        self._networks = {key: Networks(texts) for key, texts in by_key.items()}
        self.keys = tuple(key for key in by_key if key is not None)
        """The absolute, lower-cased names of the keys that entries require."""
        self.keyless = tuple(by_key.get(None, ()))
        """The networks that need no key."""
        self.is_open = _covers_internet(self.keyless)
        """Whether unsigned requests are allowed from everywhere."""

    def allows(self, address: bytes, key: str | None) -> bool:
        """Whether a packed address matches, given the name of the key that signed the request, if any."""
        return any(address in self._networks[each] for each in (None, key) if each in self._networks)


@lru_cache(maxsize=ZONE_ACLS_CACHED)
def stored_acl(entries: tuple[str, ...]) -> Acl:
    """The ACL of a zone. An earlier version may have stored an invalid one, which allows nobody."""
    try:
        return Acl(entries)
    except ConfigError:
        return Acl(())


def _key_name(text: str, entry: str) -> str:
    if not text:
        raise ConfigError(f"{entry!r} names no key after #")
    try:
        return name_to_text(parse_name(text, ROOT).lower())
    except InputError as error:
        raise ConfigError(f"{entry!r} has an invalid key name: {error}") from None


def _covers_internet(texts: tuple[str, ...]) -> bool:
    """Whether the networks add up to most of IPv4 or of global IPv6.

    "Most" is more than half, so that a list which leaves out multicast or a few networks counts too.
    """
    networks = [ip_network(text, strict=False) for text in texts]
    ipv4 = collapse_addresses(each for each in networks if isinstance(each, IPv4Network))
    ipv6 = collapse_addresses(
        each for each in networks if isinstance(each, IPv6Network) and each.overlaps(_GLOBAL_IPV6)
    )
    ipv4_share = sum(each.num_addresses for each in ipv4) / _ALL_IPV4.num_addresses
    ipv6_share = sum(each.num_addresses for each in ipv6) / _GLOBAL_IPV6.num_addresses
    return max(ipv4_share, ipv6_share) > 1 / 2


class AclWarning(msgspec.Struct, frozen=True):
    """A setting that allows more than the operator probably meant."""

    setting: str
    rule: str
    """`open-updates` or `address-or-key`."""
    reason: str


class _Lists(NamedTuple):
    """The two lists that allow one kind of request."""

    kind: str
    acl: Acl
    keys: tuple[str, ...]


def acl_warnings(settings: ZoneSettings) -> tuple[AclWarning, ...]:
    """The warnings about who may update and transfer a zone, the most serious first."""
    updates = _Lists("update", stored_acl(settings.update_acl), settings.update_keys)
    transfers = _Lists("transfer", stored_acl(settings.transfer_acl), settings.transfer_keys)
    if updates.acl.is_open:
        return (_open_updates(updates), *_alternatives(transfers))
    return (*_alternatives(updates), *_alternatives(transfers))


def _open_updates(updates: _Lists) -> AclWarning:
    example = _with_key(updates.acl.keyless[0], (*updates.keys, *updates.acl.keys, "KEY")[0])
    reason = (
        "update_acl accepts unsigned updates from everywhere: anybody can change this zone without a key. "
        f"To require a key, remove these networks or write them as {example}"
    )
    return AclWarning("update_acl", OPEN_UPDATES, reason)


def _alternatives(lists: _Lists) -> Iterator[AclWarning]:
    """Other servers require both the address and the key where Aspen's two lists are alternatives."""
    kind, acl, keys = lists
    if keys and acl.keyless:
        reason = (
            f"either {kind}_acl or {kind}_keys is enough: these networks may {kind} the zone without a key, "
            f"and these keys from any address. To require both, write {_with_key(acl.keyless[0], keys[0])} "
            f"in {kind}_acl and remove the key from {kind}_keys"
        )
        yield AclWarning(f"{kind}_acl", ADDRESS_OR_KEY, reason)
    elif unrestricted := [key for key in keys if key in acl.keys]:
        reason = (
            f"the key {unrestricted[0]} may {kind} the zone from any address, because it is in {kind}_keys. "
            f"Remove it there to restrict it to its networks in {kind}_acl"
        )
        yield AclWarning(f"{kind}_keys", ADDRESS_OR_KEY, reason)


def _with_key(network: str, key: str) -> str:
    return f"{network}#{key.removesuffix('.')}"
