"""Decides which requests reveal who has access to a zone, and judges the old server's responses to them.

The cluster's side needs no requests. It follows from the zone's settings, with the functions that the nodes
use, so it is known before the zone is published.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from enum import StrEnum
from ipaddress import ip_address
from typing import Final, NamedTuple

from aspen.base.limits import MIGRATE_PROBED_KEYS
from aspen.dns.answer.views import ViewTable
from aspen.dns.wire.name import name_from_text
from aspen.dns.zones.acl import is_allowed, is_query_allowed, stored_acl
from aspen.operations.zone_data import ZoneSettings

_OUTSIDER: Final = "192.88.99.201"
"""Stands for the internet at large when settings are evaluated. No host has it (RFC 7526)."""


class Request(StrEnum):
    QUERY = "queries"
    TRANSFER = "transfers"
    UPDATE = "updates"


class Probe(NamedTuple):
    request: Request
    source: str
    key: str = ""
    """The name of the TSIG key, which is empty for an unsigned request."""


class AccessDifferences(NamedTuple):
    wider: list[Probe]
    """The requests that only the cluster allows."""
    narrower: list[Probe]
    """The requests that only the old server allows."""
    is_certainly_wider: bool
    """False if address translation, as in front of a container, could explain `wider`."""


def plan_probes(
    settings: ZoneSettings, requests: Iterable[Request], sources: Sequence[str]
) -> Iterator[Probe]:
    """Yield each request from each source, unsigned and with the keys that the zone lists for it.

    Other keys would prove nothing. For example, BIND's `update-policy` accepts an empty update with any key.
    """
    transfer_keys = (*settings.transfer_keys, *stored_acl(settings.transfer_acl).keys)
    update_keys = (*settings.update_keys, *stored_acl(settings.update_acl).keys)
    for request in requests:
        # A secondary signs its queries for the serial too.
        keys = sorted(set(update_keys if request is Request.UPDATE else transfer_keys))
        for key in ("", *keys[:MIGRATE_PROBED_KEYS]):
            yield from (Probe(request, source, key) for source in sources)


def cluster_allows(settings: ZoneSettings, views: ViewTable, probe: Probe) -> bool:
    address = ip_address(probe.source).packed
    key = name_from_text(probe.key) if probe.key else b""
    if probe.request is Request.QUERY:
        is_admitted = is_query_allowed(settings.query_acl, address, key)
        return is_admitted and settings.exists_in(views.for_query(address, key=key))
    if not settings.exists_in(views.for_transfer(address, key)):
        return False
    if probe.request is Request.TRANSFER:
        return is_allowed(settings.transfer_acl, settings.transfer_keys, address, key)
    return is_allowed(settings.update_acl, settings.update_keys, address, key)


def compare_access(
    settings: ZoneSettings, views: ViewTable, observed: Mapping[Probe, bool]
) -> AccessDifferences:
    """Compare a zone's settings with whether the old server has allowed each probe."""
    wider = []
    narrower = []
    for probe, was_allowed in observed.items():
        if was_allowed == cluster_allows(settings, views, probe):
            continue
        if was_allowed:
            narrower.append(probe)
        elif not observed.get(probe._replace(key="")):  # Otherwise, the client only had to omit its key.
            wider.append(probe)
    # If the old server allows the same request from another address, it can tell our addresses apart.
    allowed = {(probe.request, probe.key) for probe, was_allowed in observed.items() if was_allowed}
    is_certain = any(
        (probe.request, probe.key) in allowed
        or cluster_allows(settings, views, probe._replace(source=_OUTSIDER))
        for probe in wider
    )
    return AccessDifferences(wider, narrower, is_certain)


def describe_probes(probes: Iterable[Probe]) -> str:
    """Name the first probe of each kind, as in `queries from 127.0.0.1 and transfers from 127.0.0.2`."""
    examples: dict[Request, str] = {}
    for request, source, key in probes:
        signature = f" with the key {key.removesuffix('.')}" if key else ""
        examples.setdefault(request, f"{request} from {source}{signature}")
    return " and ".join(examples.values())
