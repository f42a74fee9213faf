"""The names of variants. As in PowerDNS, `example.com..internal` is the variant for the view `internal`."""

from __future__ import annotations

import re
from typing import Final, NamedTuple

from aspen.base.limits.format import DNS_LABEL_BYTES
from aspen.dns.wire.name import name_to_text
from aspen.errors import InputError

_VIEW_NAME: Final = re.compile(r"[a-z0-9][a-z0-9_-]*")
_WITH_VIEW: Final = re.compile(r"(?P<name>(?:\\.|[^\\])*?)\.\.(?P<view>[^.\\]+)\.?")
"""The name consists of whole escape sequences, so an escaped dot is never part of the separator."""


class ZoneName(NamedTuple):
    """Identifies a zone, or one of its variants."""

    apex: bytes
    view: str = ""
    """The view of the variant, or empty for the zone itself."""

    def __str__(self) -> str:
        name = name_to_text(self.apex)
        return f"{name}.{self.view}" if self.view else name


def check_view_name(text_untrusted: str) -> str:
    """Return the name of a view in lower case. Raises `InputError`."""
    name = text_untrusted.lower()
    if len(name) > DNS_LABEL_BYTES or not text_untrusted.isascii() or not _VIEW_NAME.fullmatch(name):
        raise InputError(
            f"{text_untrusted[:100]!r} is not a valid view name: use up to {DNS_LABEL_BYTES} letters, "
            "digits, hyphens and underscores, starting with a letter or digit"
        )
    return name


def split_view(text_untrusted: str) -> tuple[str, str]:
    """Split `NAME..VIEW` into the name and the view, which is empty if there is none. Raises `InputError`."""
    match = _WITH_VIEW.fullmatch(text_untrusted) if ".." in text_untrusted else None
    if match is None:
        return text_untrusted, ""
    return match["name"] or ".", check_view_name(match["view"])
