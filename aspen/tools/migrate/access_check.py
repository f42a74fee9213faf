"""Compares who may query, transfer and update each zone at the old server and in the cluster.

The old server's configuration may have been misread, or may not be what it has loaded, so its behavior is
probed before each zone is published. Every zone gets unsigned probes from up to two addresses. The first
zones with each set of rules are also probed with their keys, and from further addresses of this machine.
"""

from __future__ import annotations

import asyncio
import socket
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Final, Self

from aspen.base import limits
from aspen.base.networks import NEGATION, Entry
from aspen.dns.answer.views import ViewTable
from aspen.dns.exchange import Server
from aspen.dns.zones.views import ViewDefinition
from aspen.operations.zone_data import ZoneSettings
from aspen.tools.migrate import machine
from aspen.tools.migrate.core.description import ServerDescription, ZoneDescription
from aspen.tools.migrate.core.findings import Consequence, Finding
from aspen.tools.migrate.core.probes import (
    AccessDifferences,
    Probe,
    Request,
    compare_access,
    describe_probes,
    plan_probes,
)
from aspen.tools.migrate.prober import Prober

# Access to a zone is probed from this many addresses.
_MIGRATE_PROBED_ADDRESSES: Final = 8

# This many zones are probed from all addresses and with all keys, and at most this many that have the same
# rules.
MIGRATE_PROBED_ZONES: Final = 200
_MIGRATE_PROBED_ALIKE_ZONES: Final = 10


_STRANGER: Final = "127.83.69.78"
"""A loopback address that a configuration is unlikely to name."""
_AUDIENCE_SETTINGS: Final = ("query_acl", "views")
_ACCESS_SETTINGS: Final = (*_AUDIENCE_SETTINGS, "transfer_acl", "transfer_keys", "update_acl", "update_keys")


class AccessCheck:
    """The comparison for one migration."""

    def __init__(self, server: ServerDescription, address: Server, sources: Sequence[str]) -> None:
        self._prober = Prober(address, server.keys)
        self._sources = sources
        # The clients of the views that stay behind are refused on purpose.
        self._loss_of_access = Consequence.NOTE if server.omits_views else Consequence.REFUSED
        self._views = ViewTable(
            {view.name: ViewDefinition(view.networks, view.keys, view.secondaries) for view in server.views}
        )
        self._view_entries = [entry for view in server.views for entry in (*view.secondaries, *view.networks)]
        self._thorough_counts = Counter[tuple[object, ...]]()
        """The number of zones that got all probes, for each set of rules."""
        self._brief_count = 0
        self._compared: set[Probe] = set()

    @classmethod
    async def create(cls, server: ServerDescription) -> Self:
        return cls(server, *await asyncio.to_thread(_find_routes, server.address))

    async def check(self, zone: ZoneDescription, current: Mapping[str, Any]) -> None:
        """Add findings to a zone, or an error if it must not be published.

        `current` has the zone's settings in the cluster, and is empty for a new zone.
        """
        if zone.error or (zone.chosen_settings is not None and zone.reference == "none"):
            return
        if reason := self._reason_to_skip(zone, current):
            zone.findings.append(Finding(Consequence.UNCHECKED, f"access was not compared, because {reason}"))
            return
        serial = max((zone.serial or 0, *zone.announced_serials))
        verdicts = {
            probe: await self._prober.is_allowed(probe, zone.apex, serial) for probe in self._plan(zone)
        }
        observed = {probe: verdict for probe, verdict in verdicts.items() if verdict is not None}
        self._compared.update(observed)
        if unclear := describe_probes(probe for probe in verdicts if probe not in observed):
            message = f"the old server didn't show whether it allows {unclear}"
            zone.findings.append(Finding(Consequence.UNCHECKED, message))
        differences = compare_access(zone.settings, self._views, observed)
        if _may_be_frozen(zone, differences) and _has_same_access(zone.settings, current):
            # The last run before a switch must deliver the records, and it allows nothing new.
            differences = differences._replace(is_certainly_wider=False)
        _report(zone, differences, self._loss_of_access)

    def findings(self) -> Iterator[Finding]:
        """Describe the limits of the comparison, once all zones have been checked."""
        if not self._compared:
            return  # Each zone says why.
        requests = [each for each in Request if any(probe.request is each for probe in self._compared)]
        sources = sorted({probe.source for probe in self._compared})
        listed = ", ".join(sources[:_MIGRATE_PROBED_ADDRESSES])
        if len(sources) > _MIGRATE_PROBED_ADDRESSES:
            listed += ", …"
        message = f"access ({', '.join(requests)}) was compared only from this machine ({listed})"
        if any(probe.key for probe in self._compared):
            message += (
                f", with up to {limits.MIGRATE_PROBED_KEYS} keys of each list and without their update rules"
            )
        if self._brief_count:
            message += f". For {self._brief_count} of the zones, only a few unsigned requests were tried"
        yield Finding(Consequence.UNCHECKED, message)

    def _reason_to_skip(self, zone: ZoneDescription, current: Mapping[str, Any]) -> str:
        chosen = zone.chosen_settings
        if chosen is not None and any(name in chosen or current.get(name) for name in _AUDIENCE_SETTINGS):
            return "the zone's clients were set explicitly"
        if zone.primaries and zone.source == "api" and not zone.records:
            return "the old server hasn't transferred the zone yet"
        return "" if self._sources else "this machine has no route to the old server"

    def _plan(self, zone: ZoneDescription) -> list[Probe]:
        settings = zone.settings
        requests = list(Request)
        if zone.chosen_settings is not None:  # The operator decides who may transfer and update.
            requests = [Request.QUERY]
        elif zone.primaries:  # The old server might forward an update to its primary.
            requests.remove(Request.UPDATE)
        rules = tuple(getattr(settings, name) for name in _ACCESS_SETTINGS)
        counts = self._thorough_counts
        if counts[rules] < _MIGRATE_PROBED_ALIKE_ZONES and counts.total() < MIGRATE_PROBED_ZONES:
            counts[rules] += 1
            return list(plan_probes(settings, requests, self._sources_for(settings)))
        self._brief_count += 1
        return [Probe(request, source) for request in requests for source in self._sources[:2]]

    def _sources_for(self, settings: ZoneSettings) -> list[str]:
        sources = list(self._sources)
        if _STRANGER in sources:  # We can use every loopback address.
            acls = (*settings.query_acl, *settings.transfer_acl, *settings.update_acl)
            sources += _loopback_addresses((*acls, *self._view_entries))
        return list(dict.fromkeys(sources))[:_MIGRATE_PROBED_ADDRESSES]


def _find_routes(server: Server) -> tuple[Server, list[str]]:
    """Return a server's IP address and port, and the addresses from which this machine can reach it."""
    try:
        *_, resolved = socket.getaddrinfo(*server, type=socket.SOCK_DGRAM)[0]
    except OSError, UnicodeError:
        return server, []
    host = str(resolved[0])
    address = (host, server[1])
    default = machine.source_address(address)
    if default is None:
        return address, []
    others = (_STRANGER, *machine.interfaces().addresses) if machine.is_local(host) else ()
    usable = (other for other in others if (":" in other) == (":" in host) and machine.is_local(other))
    return address, list(dict.fromkeys((default, *usable)))


def _loopback_addresses(entries: Iterable[str]) -> Iterator[str]:
    """Yield an address in each IPv4 loopback network that a list names."""
    for entry in entries:
        if entry.removeprefix(NEGATION).startswith("127."):
            yield str(next(iter(Entry(entry.partition("#")[0]).network.hosts())))


def _may_be_frozen(zone: ZoneDescription, differences: AccessDifferences) -> bool:
    """After `rndc freeze`, BIND refuses updates in the same way as if its rules denied them."""
    return zone.source != "api" and {probe.request for probe in differences.wider} == {Request.UPDATE}


def _has_same_access(settings: ZoneSettings, current: Mapping[str, Any]) -> bool:
    return all(set(getattr(settings, name)) == set(current.get(name, ())) for name in _ACCESS_SETTINGS)


def _report(zone: ZoneDescription, differences: AccessDifferences, loss_of_access: Consequence) -> None:
    wider = f"the old server refuses {describe_probes(differences.wider)}, which Aspen would allow"
    if _may_be_frozen(zone, differences):
        wider += " (if the zone is only frozen, run `rndc thaw`)"
    if differences.is_certainly_wider and zone.chosen_settings is not None:
        zone.error = f"{wider}: name its clients with --query-acl, or pass --query-acl '' for everyone"
    elif differences.is_certainly_wider:
        zone.error = f"{wider}: check that it has loaded this configuration, or use `aspen migrate axfr`"
    elif differences.wider:
        message = f"{wider}: correct the zone's ACLs, unless NAT hides this address from the old server"
        zone.findings.append(Finding(Consequence.WIDER_ACCESS, message))
    if differences.narrower:
        message = f"the old server allows {describe_probes(differences.narrower)}, which Aspen refuses"
        zone.findings.append(Finding(loss_of_access, message))
