"""Conditional requests (RFC 9110 §13) and entity tags for packets.

A conditional PUT is a compare-and-swap: it succeeds only if the stored packet is the one that the client
expects. Besides entity tags, we support the conventions of the pkarr library's clients. Versions 3.5 to 6
send the expected packet's timestamp in `If-Match`, in microseconds and without quotes. Versions 3.0 to 3.5
send the timestamp as a date in `If-Unmodified-Since`.
"""

from __future__ import annotations

from hashlib import blake2b
from typing import Final

from aspen.http.server.exchange import Request
from aspen.http.server.request import entity_tags, header_date_s
from aspen.pkarr.core.packet import SignedPacket
from aspen.state.packets.table import PacketRecord

_ANY: Final = "*"


AnyPacket = PacketRecord | SignedPacket
"""A verified packet from either the replica or the DHT."""


def etag(packet: AnyPacket) -> str:
    """Return a strong entity tag for a packet (RFC 9110 §8.8.3)."""
    return f'"{packet.timestamp_us:x}-{blake2b(packet.payload, digest_size=8).hexdigest()}"'


class Conditions:
    """The preconditions of a PUT. A field is None if the request doesn't have the corresponding header."""

    def __init__(
        self, match: frozenset[str] | None, none_match: frozenset[str] | None, unmodified_since_us: int | None
    ) -> None:
        self.match = match
        self.none_match = none_match
        self.unmodified_since_us = unmodified_since_us
        """The `If-Unmodified-Since` date, extended to the last microsecond of its second. None if invalid."""

    @staticmethod
    def from_request(request: Request) -> Conditions:
        since_s = header_date_s(request, "If-Unmodified-Since")
        return Conditions(
            entity_tags(request, "If-Match"),
            entity_tags(request, "If-None-Match", allow_weak=True),
            None if since_s is None else since_s * 1_000_000 + 999_999,
        )

    @property
    def is_empty(self) -> bool:
        return not self.has_entity_tags and self.unmodified_since_us is None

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
