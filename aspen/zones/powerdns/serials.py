"""Chooses serials as PowerDNS does for a zone's `soa_edit_api` and `soa_edit`.

Aspen increments the serial with every change. These fields add a lower bound, which is today's date or the
current time, so that secondaries that got their serial from PowerDNS see the zone as newer.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Sequence
from functools import partial
from typing import Final

import msgspec

from aspen.dns.text.presentation import format_rdata
from aspen.dns.wire.message import SOA
from aspen.dns.wire.name import name_to_text
from aspen.dns.zones.powerdns_metadata import SOA_EDIT, SOA_EDIT_API, stored_value
from aspen.dns.zones.variant_name import ZoneName
from aspen.operations.zone_data import RecordChange, ZoneSettings
from aspen.state.zones.reader import LmdbZone
from aspen.state.zones.tables import is_newer
from aspen.zones.edit.editor import ZoneEditor
from aspen.zones.edit.serials import raise_serial_to

_DATE_POLICIES: Final = ("DEFAULT", "INCEPTION-INCREMENT")
_TIME_POLICIES: Final = ("EPOCH", "INCEPTION-EPOCH")


def policy_serials(settings: ZoneSettings, now_s: float) -> list[int]:
    """Return the lower bounds that the zone's `soa_edit_api` and `soa_edit` set for its serial."""
    bounds = []
    for kind in (SOA_EDIT_API, SOA_EDIT):
        policy = stored_value(settings, kind).upper()
        if policy in _DATE_POLICIES:
            bounds.append(int(time.strftime("%Y%m%d01", time.gmtime(now_s))))
        elif policy in _TIME_POLICIES:
            bounds.append(int(now_s))
    return bounds


def newest_serial(serial: int, bounds: Iterable[int]) -> int:
    """Advance `serial` to each bound that is newer (RFC 1982)."""
    for bound in bounds:
        if is_newer(bound, serial):
            serial = bound
    return serial


async def raise_serial(editor: ZoneEditor, apex: bytes, bounds: Iterable[int]) -> None:
    """Advance the serial of a primary zone to each bound that is newer."""
    for bound in bounds:  # Two steps can cover a distance that is too large for one.
        await editor.commit(ZoneName(apex), partial(raise_serial_to, serial=bound))


def with_minimum_serial(zone: LmdbZone, changes: Sequence[RecordChange], minimum: int) -> list[RecordChange]:
    """Return changes that also raise the zone's serial to at least `minimum`."""
    name = name_to_text(zone.apex)
    stored = (zone.node(zone.apex) or {})[SOA]
    soa = RecordChange("set", name, "SOA", (format_rdata(SOA, stored.rdatas[0]),), stored.ttl)
    others = []
    for change in changes:
        if (change.op, change.name, change.type) == ("set", name, "SOA"):
            soa = change
        else:
            others.append(change)
    data = tuple(_with_minimum_serial(text, minimum) for text in soa.data)
    return [*others, msgspec.structs.replace(soa, data=data)]


def _with_minimum_serial(soa_text: str, minimum: int) -> str:
    primary, mailbox, serial, *timers = soa_text.split()
    return " ".join((primary, mailbox, str(newest_serial(int(serial), [minimum])), *timers))
