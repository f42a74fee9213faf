"""Conditional requests (RFC 9110 §13) and entity tags for packets.

A conditional PUT is a compare-and-swap: it succeeds only if the stored packet is the one that the client
expects. Besides entity tags, we support the conventions of the pkarr library's clients. Versions 3.5 to 6
send the expected packet's timestamp in `If-Match`, in microseconds and without quotes. Versions 3.0 to 3.5
send the timestamp as a date in `If-Unmodified-Since`.
"""

from __future__ import annotations

import re
from hashlib import blake2b
from typing import Final, NamedTuple

from aspen.http.server.service import Request
from aspen.pkarr.core.packet import SignedPacket
from aspen.state.packets.table import PacketRecord

_TAG: Final = re.compile(r'(?:W/)?"[^"]*"|[^\s,]+')
"""Matches one entity tag in a list: either quoted, with an optional weak prefix `W/`, or a bare word."""
_ANY: Final = "*"


AnyPacket = PacketRecord | SignedPacket
"""A verified packet from either the replica or the DHT."""


def etag(packet: AnyPacket) -> str:
    """Return a strong entity tag for a packet (RFC 9110 §8.8.3)."""
    return f'"{packet.timestamp_us:x}-{blake2b(packet.payload, digest_size=8).hexdigest()}"'


class Conditions(NamedTuple):
    """The preconditions of a PUT. A field is None if the request doesn't have the corresponding header."""

    match: frozenset[str] | None
    none_match: frozenset[str] | None
    unmodified_since_us: int | None
    """The `If-Unmodified-Since` date, extended to the last microsecond of its second. None if invalid."""

    @classmethod
    def from_request(cls, request: Request) -> Conditions:
        since = request.if_unmodified_since if "If-Unmodified-Since" in request.headers else None
        return cls(
            _parse_tags(request, "If-Match"),
            _parse_tags(request, "If-None-Match", allow_weak=True),
            None if since is None else int(since.timestamp()) * 1_000_000 + 999_999,
        )

    @property
    def has_entity_tags(self) -> bool:
        """True if the conditions include `If-Match` or `If-None-Match`, and not just a date."""
        return self.match is not None or self.none_match is not None

    def failure_reason(self, stored: PacketRecord | None, is_live: bool) -> str:
        """Return the reason why the stored packet fails the conditions, or "" if it satisfies them.

        `is_live` indicates whether a GET would return the stored packet.
        """
        stored_tags = {_ANY} if is_live else set()
        if stored is not None and stored.payload:
            stored_tags |= {etag(stored), str(stored.timestamp_us)}
        if self.match is not None:  # If-Match takes precedence over the date (RFC 9110 §13.2.2).
            return "" if self.match & stored_tags else "the stored packet doesn't match If-Match"
        if self.none_match is not None and self.none_match & stored_tags:
            return "the stored packet matches If-None-Match"
        unless_after_us = self.unmodified_since_us
        if unless_after_us is not None and stored is not None and stored.timestamp_us > unless_after_us:
            return "the stored packet is newer than If-Unmodified-Since"
        return ""


NO_CONDITIONS: Final = Conditions(match=None, none_match=None, unmodified_since_us=None)


def _parse_tags(request: Request, name: str, *, allow_weak: bool = False) -> frozenset[str] | None:
    """Return the quoted and unquoted entity tags in a header, or None if the header is absent."""
    if name not in request.headers:
        return None
    tags = _TAG.findall(",".join(request.headers.getall(name)))
    return frozenset(tag.removeprefix("W/") if allow_weak else tag for tag in tags)
