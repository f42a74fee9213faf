"""Writes an `Access` as the lists in a zone's settings, and reports whom the result treats differently."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from aspen.base.limits import ZONE_SETTING_ENTRIES
from aspen.base.networks import ALL_NETWORKS, NEGATION, Entry, is_negated
from aspen.tools.migrate.core.access import EVERYWHERE, Access, Addresses
from aspen.tools.migrate.core.description import bounded
from aspen.tools.migrate.core.findings import Consequence, Finding


def to_query_acl(access: Access, findings: list[Finding]) -> tuple[str, ...]:
    """Return the zone setting `query_acl`."""
    wanted = access & Access(access.unsigned)
    findings += _differences("queries", access, wanted, "Aspen allows queries by address only")
    networks = access.unsigned.to_query_acl()
    if not access.unsigned:
        return networks
    admitting = [entry for entry in networks or ALL_NETWORKS if not is_negated(entry)]
    exceptions = [entry for network in admitting for entry in _exceptions(network, wanted)]
    if exceptions and not networks:
        networks = ALL_NETWORKS
    acl = tuple(dict.fromkeys((*networks, *exceptions)))
    if len(acl) > ZONE_SETTING_ENTRIES:
        acl = (*networks, *_refusals_of_whole_networks(admitting, wanted))[:ZONE_SETTING_ENTRIES]
    reason = _too_long([*access.unsigned.entries(), *exceptions])
    findings += _differences("queries", wanted, Access.parse_query_acl(acl), reason)
    return acl


def _refusals_of_whole_networks(networks: Sequence[str], access: Access) -> Iterator[str]:
    """Refuse each key in all of a network if any part of it is closed to the key."""
    for key, addresses in access.by_key.items():
        refused = access.unsigned - addresses
        yield from (
            f"{NEGATION}{network}#{key}" for network in networks if Addresses.parse(network) & refused
        )


def shared_query_acl(first: Sequence[str], second: Sequence[str]) -> tuple[str, ...]:
    """Return a `query_acl` for the queries that two others both allow."""
    shared = Access.parse_query_acl(first) & Access.parse_query_acl(second)
    return to_query_acl(shared, findings=[])


def query_acl_error(access: Access) -> str:
    """Return the reason, if any, why `to_query_acl` would lock ordinary clients out of a public zone."""
    count = len(access.unsigned.entries())
    if count <= ZONE_SETTING_ENTRIES or not access.unsigned.is_most_of_internet:
        return ""
    return (
        f"its query ACL needs {count} entries, but the limit is {ZONE_SETTING_ENTRIES}, and a shorter "
        "one would refuse ordinary clients: move the exceptions to a firewall"
    )


def to_lists(access: Access, kind: str, findings: list[Finding]) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return the ACL and the key list for `transfers` or `updates`. They never allow more than `access`."""
    keys = access.keys()
    unrestricted_keys = [key for key in keys if access.by_key[key] == EVERYWHERE]
    by_key = {key: addresses for key, addresses in access.by_key.items() if key not in unrestricted_keys}
    listed = Access(access.unsigned, by_key)
    acl = _with_keys(listed.unsigned.entries(), listed)
    if listed - Access.parse_acl(acl):  # An exception for unsigned requests locks out a key.
        acl = _with_keys(listed.unsigned.networks(), listed)
    if len(acl) > ZONE_SETTING_ENTRIES:
        reason = _too_long(acl)
        acl = _shortened(listed)
        findings += _differences(kind, listed, Access.parse_acl(acl), reason)
    return tuple(acl), bounded(unrestricted_keys, f"the list of keys for {kind}", findings)


def _with_keys(keyless: list[str], access: Access) -> list[str]:
    """Add the entries for each key that gets more or less than unsigned requests do."""
    acl = list(keyless)
    for key, addresses in access.by_key.items():
        if addresses == access.unsigned:
            continue
        entries = addresses.entries()
        if access.unsigned - addresses:
            # The keyless entries apply to the key too, unless it has a negation of the same network.
            entries += [
                NEGATION + text for text in keyless if not is_negated(text) and not _admits(entries, text)
            ]
        acl += [f"{entry}#{key}" for entry in dict.fromkeys(entries)]
    return acl


def _admits(entries: Sequence[str], network: str) -> bool:
    """Return the verdict of the longest entry that contains a network. Entries are sorted by length."""
    inner = Entry(network)
    for entry in map(Entry, reversed(entries)):
        if entry.first <= inner.first and inner.end <= entry.end:
            return not entry.is_negated
    return False


def _shortened(access: Access) -> list[str]:
    """Return an ACL that fits. A network for unsigned requests is only kept with its exceptions for keys."""
    networks = access.unsigned.networks()[:ZONE_SETTING_ENTRIES]
    groups = [[network, *_exceptions(network, access)] for network in networks]
    for key, addresses in access.by_key.items():
        groups += [[f"{network}#{key}"] for network in (addresses - access.unsigned).networks()]
    acl: list[str] = []
    for group in groups:
        if len(acl) + len(group) <= ZONE_SETTING_ENTRIES:
            acl += group
    return acl


def _exceptions(network: str, access: Access) -> Iterator[str]:
    """Yield the entries that refuse signed requests from a network, where unsigned ones are allowed."""
    for key, addresses in access.by_key.items():
        if refused := access.unsigned - addresses:
            parts = (Addresses.parse(network) - addresses).networks()
            yield from (f"{NEGATION}{part}#{key}" for part in parts if Addresses.parse(part) & refused)


def _too_long(acl: Sequence[str]) -> str:
    return f"their ACL needs {len(acl)} entries, but the limit is {ZONE_SETTING_ENTRIES}"


def _differences(kind: str, wanted: Access, actual: Access, reason: str) -> Iterator[Finding]:
    for requests in (wanted - actual).summaries():
        yield Finding(Consequence.REFUSED, f"{kind} {requests} are now refused, because {reason}")
    for requests in (actual - wanted).summaries():
        yield Finding(Consequence.WIDER_ACCESS, f"{kind} {requests} are now allowed, because {reason}")
