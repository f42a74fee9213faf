"""Connects the zone file parser to the modules that know other programs' exports.

The parser reports the comments and the SOA record, which show who wrote the file. It asks whether an entry is
a provider's form of an ALIAS, and what to do with an entry that it couldn't parse.

A zone that came from Cloudflare keeps its SOA record and its tags, so Aspen's own export of it looks similar.
The owner names tell them apart: Cloudflare writes absolute ones, and Aspen relative ones.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from aspen.dns.formats import cloudflare, route53, technitium, tinydns, windows
from aspen.dns.wire.name import name_to_text
from aspen.dns.zones.annotation import comment_from_text
from aspen.errors import Message
from aspen.operations.zone_data import Comment


class ForeignAlias(NamedTuple):
    """An ALIAS that was written in a provider's own form."""

    target: str
    ttl: int | None
    warning: str
    """If this isn't empty, the entry is an ALIAS only where the user can be shown the warning."""


class Dialects:
    """Interprets the nonstandard entries of one file."""

    def __init__(self) -> None:
        self._is_from_cloudflare = False
        self._has_reported_ttl = False

    def note_comment(self, line: str) -> None:
        """Look at a line that may have a comment, before it is parsed."""
        if cloudflare.is_own_comment(line):
            self._is_from_cloudflare = True

    def note_primary(self, name: str) -> None:
        """Look at the first field of an SOA record."""
        if cloudflare.is_own_server(name):
            self._is_from_cloudflare = True

    def read_alias(
        self, keyword: str, data: list[str], ttl: int | None, is_apex: bool
    ) -> ForeignAlias | None:
        """Return the ALIAS that an entry stands for, if any. `keyword` is its type, in upper case."""
        if keyword == route53.ALIAS_CLASS and (target := route53.alias_target(data)) is not None:
            # A Route 53 alias has no TTL. cli53 writes one day, which is far too long.
            return ForeignAlias(target, ttl=None, warning="")
        if self._is_from_cloudflare and is_apex and keyword == "CNAME" and len(data) == 1:
            ttl = None if ttl == cloudflare.AUTOMATIC_TTL else ttl
            return ForeignAlias(data[0], ttl, cloudflare.APEX_CNAME_WARNING)
        return None

    def read_comment(self, text: str) -> tuple[Comment | None, bool]:
        """Return the comment on a record's line, and True if it marks the record as disabled."""
        if text.startswith(technitium.MARK_PREFIX) and (mark := technitium.read_mark(text)) is not None:
            return Comment(mark.comments) if mark.comments else None, mark.disabled
        return comment_from_text(text), False

    def lost_feature(self, owner: bytes, words: list[str], comment: str) -> str:
        """Return a warning if a record's comment shows that it relies on a feature of its old provider."""
        if cloudflare.PROXIED_TAG in comment and words[0].endswith("."):
            return cloudflare.proxied_warning(name_to_text(owner), words[-1])
        return (
            route53.routing_warning(name_to_text(owner)) if comment.startswith(route53.ROUTING_PREFIX) else ""
        )

    def read_ttl_of_one(self, owner: str, line: int, warn: Callable[[int, str], None]) -> int:
        """Return the TTL of a record that states one second. `owner` is its name as it was written."""
        if not (self._is_from_cloudflare and owner.endswith(".")):
            return 1
        if not self._has_reported_ttl:
            self._has_reported_ttl = True
            warn(line, cloudflare.AUTOMATIC_TTL_WARNING)
        return cloudflare.SERVED_TTL

    def repair(self, words: list[str]) -> list[str] | None:
        """Return other words to try for an entry that couldn't be parsed, or None if there are none."""
        repaired = windows.without_timestamps(words)
        return repaired if 0 < len(repaired) < len(words) else None

    def explain(self, words: list[str]) -> Message | None:
        """Return a better error message if an entry that couldn't be parsed is in another format."""
        return tinydns.REFUSAL if tinydns.is_data_line(words[0]) else None
