"""A zone's ACLs for queries, transfers and updates, and warnings about ACLs that are probably wrong.

An ACL entry is either `NETWORK`, which allows every request from that network, or `NETWORK#KEY`, which also
requires a signature with that TSIG key. In addition to each ACL, a zone has a key list (`transfer_keys` or
`update_keys`), whose keys are allowed from any address. A request is allowed if it matches either the ACL or
the key list.

The entries without a key and those with the request's key form one address list (see `aspen.base.networks`).
If it has only negated entries, it admits nobody to transfers and updates, as in BIND. For queries, which are
open by default, it admits everybody else.

A query ACL admits clients by address, so its entries with a key must be negated. A signed query therefore
never sees more than an unsigned one, and a zone's audience is a set of addresses.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import lru_cache
from typing import Final, NamedTuple

from aspen.base.limits import ZONE_ACLS_CACHED
from aspen.base.networks import ALL_NETWORKS, Networks, has_only_negations, is_negated
from aspen.dns.text.tokens import parse_name
from aspen.dns.wire.name import ROOT, name_to_text
from aspen.errors import ConfigError, InputError
from aspen.operations.findings import ZoneFinding
from aspen.operations.zone_data import ZoneSettings

OPEN_UPDATES: Final = "open-updates"
ADDRESS_OR_KEY: Final = "address-or-key"
ONLY_EXCLUSIONS: Final = "only-exclusions"
_ALL_IPV4: Final = Networks(["0.0.0.0/0"])
_GLOBAL_IPV6: Final = Networks(["2000::/3"])
"""Global unicast addresses (RFC 3587)."""


class Acl:
    """A parsed ACL."""

    def __init__(self, entries: tuple[str, ...]) -> None:
        """Parse the entries. Raises `ConfigError` if one is invalid."""
        by_key: dict[str | None, list[str]] = {}
        for entry in entries:
            network, separator, key = entry.partition("#")
            by_key.setdefault(_parse_key_name(key, entry) if separator else None, []).append(network)
        keyless = by_key.get(None, [])
        self.unsigned = _listed_networks(keyless)
        """The addresses that are allowed without a key."""
        self._networks_by_key = {key: _listed_networks(keyless + texts) for key, texts in by_key.items()}
        self.keys = tuple(key for key in by_key if key is not None)
        """The absolute, lower-cased names of the keys that entries require."""
        self.keyless = tuple(text for text in keyless if not is_negated(text))
        """The networks that are allowed without a key."""
        self.is_open = _covers_internet(self.unsigned)
        """True if unsigned requests are allowed from most of the internet."""

    def allows(self, address: bytes, key: str | None) -> bool:
        """Return True if a request is allowed. `address` is packed, and `key` is None if it is unsigned."""
        return address in self.networks_for(key)

    def networks_for(self, key: str | None) -> Networks:
        return self._networks_by_key.get(key, self.unsigned)


def is_allowed(acl: tuple[str, ...], keys: tuple[str, ...], address: bytes, key: bytes) -> bool:
    """Return True if a request matches an ACL or a key list. `key` is empty for an unsigned request."""
    signed_with = name_to_text(key) if key else None
    if any(signed_with == listed.lower().rstrip(".") + "." for listed in keys):
        return True
    return stored_acl(acl).allows(address, signed_with)


@lru_cache(maxsize=ZONE_ACLS_CACHED)
def stored_acl(entries: tuple[str, ...]) -> Acl:
    """Parse a stored ACL, with caching.

    Earlier versions may have stored an invalid ACL. Such an ACL is treated as empty and allows nothing.
    """
    try:
        return Acl(entries)
    except ConfigError:
        return Acl(())


@lru_cache(maxsize=ZONE_ACLS_CACHED)
def parse_query_acl(entries: tuple[str, ...]) -> Acl:
    """Parse a query ACL, with caching. An empty one admits everybody. Raises `ConfigError`."""
    admitting = [entry for entry in entries if not is_negated(entry)]
    for entry in admitting:
        if "#" in entry:
            raise ConfigError(
                f"{entry!r} has a key, but queries are allowed by address: to show a zone only to the "
                "holders of a key, put it in a view with that key"
            )
    return Acl(entries if admitting else entries + ALL_NETWORKS)


def is_query_allowed(acl: tuple[str, ...], address: bytes, key: bytes) -> bool:
    """Return True if a query matches a query ACL. `key` is empty for an unsigned query."""
    return parse_query_acl(acl).allows(address, name_to_text(key) if key else None)


def _listed_networks(texts: list[str]) -> Networks:
    """Parse a part of an ACL. Its negations are exceptions to other parts, and admit nobody by themselves."""
    networks = Networks(texts)
    return Networks() if has_only_negations(texts) else networks


def _parse_key_name(text: str, entry: str) -> str:
    if not text:
        raise ConfigError(f"{entry!r} has no key name after #")
    try:
        return name_to_text(parse_name(text, ROOT).lower())
    except InputError as error:
        raise ConfigError(f"{entry!r} has an invalid key name: {error}") from None


def _covers_internet(networks: Networks) -> bool:
    """Return True if the networks cover more than half of the IPv4 or global IPv6 address space.

    The threshold is below 100% to catch lists that exclude only multicast or a few networks.
    """
    return any(
        2 * networks.intersection(space).address_count() > space.address_count()
        for space in (_ALL_IPV4, _GLOBAL_IPV6)
    )


class _AccessLists(NamedTuple):
    """The ACL and the key list that control either updates or transfers."""

    kind: str
    """`update` or `transfer`."""
    acl: Acl
    keys: tuple[str, ...]


def acl_warnings(zone: str, settings: ZoneSettings) -> tuple[ZoneFinding, ...]:
    """Return warnings about who may update and transfer a zone, most serious first."""
    updates = _AccessLists("update", stored_acl(settings.update_acl), settings.update_keys)
    transfers = _AccessLists("transfer", stored_acl(settings.transfer_acl), settings.transfer_keys)
    warnings: list[ZoneFinding] = []
    if updates.acl.is_open:
        warnings.append(_open_updates_warning(zone, updates))
    else:
        warnings += _address_or_key_warnings(zone, updates)
    warnings += _address_or_key_warnings(zone, transfers)
    for kind, entries in (("update", settings.update_acl), ("transfer", settings.transfer_acl)):
        if has_only_negations(entries):
            warnings.append(_only_exclusions_warning(zone, kind))
    return tuple(warnings)


def _only_exclusions_warning(zone: str, kind: str) -> ZoneFinding:
    explanation = "has only exclusions, so it admits nobody: add the networks that it should admit"
    reason, summary = f"{kind}_acl {explanation}", f"the list of networks for {kind}s {explanation}"
    return ZoneFinding("warning", zone, "", ONLY_EXCLUSIONS, reason, summary=summary, setting=f"{kind}_acl")


def _open_updates_warning(zone: str, updates: _AccessLists) -> ZoneFinding:
    key_names = (*updates.keys, *updates.acl.keys, "KEY")  # "KEY" is a placeholder if the zone has no key.
    example = _format_entry(updates.acl.keyless[0], key_names[0])
    explanation = (
        "accepts unsigned updates from everywhere: anybody can change this zone without a key. "
        f"To require a key, remove these networks or write them as {example}"
    )
    reason, summary = f"update_acl {explanation}", f"Aspen {explanation}"
    return ZoneFinding("warning", zone, "", OPEN_UPDATES, reason, summary=summary, setting="update_acl")


def _address_or_key_warnings(zone: str, lists: _AccessLists) -> Iterator[ZoneFinding]:
    """Warn if the settings look as if they require both an address and a key, when either one is enough.

    This is an easy mistake to make, because some other servers do require both.
    """
    kind, acl, keys = lists
    if keys and acl.keyless:
        example = _format_entry(acl.keyless[0], keys[0])
        reason = (
            f"either {kind}_acl or {kind}_keys is enough: these networks may {kind} the zone without a key, "
            "and these keys from any address. To require both, write "
            f"{example} in {kind}_acl and remove the key from {kind}_keys"
        )
        summary = (
            f"the allowed networks may {kind} the zone without a key, and the keys from any address. "
            f"To require both, write the network as {example} and remove the key from the keys for {kind}s"
        )
        yield ZoneFinding("warning", zone, "", ADDRESS_OR_KEY, reason, summary=summary, setting=f"{kind}_acl")
    elif unrestricted := [key for key in keys if key in acl.keys]:
        reason = (
            f"the key {unrestricted[0]} may {kind} the zone from any address, because it is in {kind}_keys. "
            f"To restrict it to its networks in {kind}_acl, remove it from {kind}_keys"
        )
        summary = (
            f"the key {unrestricted[0]} may {kind} the zone from any address. "
            f"To restrict it to its networks, remove it from the keys for {kind}s"
        )
        yield ZoneFinding(
            "warning", zone, "", ADDRESS_OR_KEY, reason, summary=summary, setting=f"{kind}_keys"
        )


def _format_entry(network: str, key: str) -> str:
    return f"{network}#{key.removesuffix('.')}"
