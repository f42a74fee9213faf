"""Names clients after their PTR records in the cluster's own zones. No other server is ever asked.

Zones and variants that the reader may not read are skipped as if they didn't exist. Otherwise, a missing name
would show that a private zone covers the address.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import lru_cache
from typing import Final

from aspen.base import limits
from aspen.base.tasks import Pace
from aspen.dns.answer.lookup import Verdict, search
from aspen.dns.answer.views import ViewNames, ViewTable
from aspen.dns.text.reverse import Address, parse_address, reverse_name
from aspen.dns.wire.message import PTR
from aspen.dns.wire.name import label_offsets, name_from_text, name_to_text
from aspen.dns.zones.views import ViewDefinition
from aspen.http.permissions import zone_resource
from aspen.http.server.routing import Caller
from aspen.state.zones.audiences import Audiences
from aspen.state.zones.classless import classless_names
from aspen.state.zones.reader import LmdbZone, LmdbZones
from aspen.state.zones.variant_reader import in_view

# The names of this many clients are looked up in one step, between which other requests are served.
_QUERY_CLIENT_NAMES_SLICE: Final = 16


@lru_cache(maxsize=1)
def _view_table(views: tuple[tuple[str, ViewDefinition], ...]) -> ViewTable:
    return ViewTable(dict(views))


class ClientNames:
    def __init__(self, zones: LmdbZones, caller: Caller) -> None:
        self._zones = zones
        self._caller = caller

    async def find(self, clients: Iterable[str]) -> dict[str, str]:
        """Return the names of those clients that have one. A shortened address never does."""
        views = _view_table(tuple(Audiences(self._zones).views.items()))
        names = {}
        async for batch in Pace().batches(set(clients), _QUERY_CLIENT_NAMES_SLICE):
            for client in batch:
                address = parse_address(client)
                if address is not None and (name := self._name(address, views.for_address(address.packed))):
                    names[client] = name
        return names

    def _name(self, address: Address, views: ViewNames) -> str | None:
        targets = (self._follow(owner, views) for owner in self._owners(address))
        return next(filter(None, targets), None)

    def _owners(self, address: Address) -> Iterator[bytes]:
        yield name_from_text(reverse_name(address))
        for owner in classless_names(self._zones, address):
            if self._may_read(owner[1 + owner[0] :], view=""):
                yield owner

    def _follow(self, name: bytes, views: ViewNames) -> str | None:
        """Return the target of the first PTR record at a name, after any CNAME and DNAME records."""
        for _ in range(limits.PTR_REDIRECTS + 1):
            zone = self._closest_zone(name, views)
            if zone is None:
                break
            with zone:
                found = search(zone, name, PTR)
            if found.verdict is Verdict.DATA:
                return name_to_text(found.rrset.rdatas[0])
            if found.verdict not in (Verdict.ALIAS, Verdict.REDIRECT):
                break
            # A CNAME has the offset 0, so it replaces the whole name.
            name = name[: found.owner_offset] + found.rrset.rdatas[0].lower()
            if len(name) > limits.DNS_NAME_BYTES:
                break
        return None

    def _closest_zone(self, name: bytes, views: ViewNames) -> LmdbZone | None:
        """Return the closest readable zone, preferring its variants for the client's views."""
        for offset in label_offsets(name):
            apex = name[offset:]
            info = self._zones.info(apex)
            if info is None or not info.settings.enabled:
                continue
            variants = (view for view in views if info.variant(view) is not None)
            for view in (*variants, ""):
                if self._may_read(apex, view) and (zone := self._zones.get(apex)) is not None:
                    return in_view(zone, view)
        return None

    def _may_read(self, apex: bytes, view: str) -> bool:
        return self._caller.may_read(zone_resource(apex, view))
