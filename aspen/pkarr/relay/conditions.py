"""Conditional requests (RFC 9110 §13) and the entity tags of packets.

On a PUT, a condition is a compare-and-swap: the packet only replaces the one that its author has seen, or
none. pkarr's clients send the timestamp of that one in microseconds without quotes as `If-Match` (versions
3.5 to 6), or its date as `If-Unmodified-Since` (3.0 to 3.5).
"""

from __future__ import annotations

import re
from hashlib import blake2b
from typing import Final, NamedTuple

from aspen.http.server.service import Request
from aspen.pkarr.core.packet import SignedPacket
from aspen.state.packets.table import PacketRecord

_TAG: Final = re.compile(r'(?:W/)?"[^"]*"|[^\s,]+')
_ANY: Final = "*"


Validated = PacketRecord | SignedPacket
"""A packet, from the replica or the DHT."""


def etag(packet: Validated) -> str:
    """A strong entity tag (RFC 9110 §8.8.3)."""
    return f'"{packet.timestamp_us:x}-{blake2b(packet.payload, digest_size=8).hexdigest()}"'


class Conditions(NamedTuple):
    match: frozenset[str] | None
    none_match: frozenset[str] | None
    unless_after_us: int | None
    """A date means its whole second; an invalid one is ignored."""

    @classmethod
    def of(cls, request: Request) -> Conditions:
        since = request.if_unmodified_since if "If-Unmodified-Since" in request.headers else None
        return cls(
            _tags(request, "If-Match"),
            _tags(request, "If-None-Match", weakly=True),
            None if since is None else int(since.timestamp()) * 1_000_000 + 999_999,
        )

    @property
    def name_packets(self) -> bool:
        """Whether they name packets, rather than a date."""
        return self.match is not None or self.none_match is not None

    def failure(self, stored: PacketRecord | None, is_live: bool) -> str:
        """Why they don't hold for the stored packet; empty if they do. `is_live`: a GET would return it."""
        names = {_ANY} if is_live else set()
        if stored is not None and stored.payload:
            names |= {etag(stored), str(stored.timestamp_us)}
        if self.match is not None:  # then the date doesn't count (RFC 9110 §13.2.2)
            return "" if self.match & names else "what is stored under this key is not what If-Match names"
        if self.none_match is not None and self.none_match & names:
            return "what is stored under this key is what If-None-Match names"
        unless_after_us = self.unless_after_us
        if unless_after_us is not None and stored is not None and stored.timestamp_us > unless_after_us:
            return "a packet later than If-Unmodified-Since is stored under this key"
        return ""


NO_CONDITIONS: Final = Conditions(None, None, None)


def _tags(request: Request, name: str, *, weakly: bool = False) -> frozenset[str] | None:
    """The entity tags in a header, those without quotes included; None if there is no such header."""
    if name not in request.headers:
        return None
    found = _TAG.findall(",".join(request.headers.getall(name)))
    return frozenset(tag.removeprefix("W/") if weakly else tag for tag in found)
