"""Parses the names of zones and views in the paths of requests."""

from __future__ import annotations

from functools import lru_cache
from typing import Final

from aspen.dns.zones.record_input import apex_from_text, zone_name_from_text
from aspen.dns.zones.variant_name import ZoneName, check_view_name
from aspen.http.server.request import unquote_text
from aspen.http.server.routing import PathReaders
from aspen.operations.zones import ZONE, ZONE_OR_VARIANT


def apex_from_path(raw_untrusted: str) -> bytes:
    """Parse a zone name from a URL path. Raises `HttpError` or `ZoneError.RuleBroken`."""
    return apex_from_text(_name_in_path(raw_untrusted))


@lru_cache
def zone_name_from_path(raw_untrusted: str) -> ZoneName:
    """Like `apex_from_path`, but also accept the name of a variant."""
    return zone_name_from_text(_name_in_path(raw_untrusted))


def view_from_path(raw_untrusted: str) -> str:
    return check_view_name(unquote_text(raw_untrusted))


def _name_in_path(raw_untrusted: str) -> str:
    text = unquote_text(raw_untrusted)
    # The root zone is written `...`, because browsers remove `.` and `%2E` from a path.
    return "." if text == "..." else text


ZONE_READERS: Final[PathReaders] = {ZONE: apex_from_path, ZONE_OR_VARIANT: zone_name_from_path}
