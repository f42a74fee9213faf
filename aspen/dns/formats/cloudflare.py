"""Recognizes the zone files that Cloudflare exports."""

from __future__ import annotations

from typing import Final

AUTOMATIC_TTL: Final = 1
"""The TTL that stands for Cloudflare's setting "automatic"."""
APEX_CNAME_WARNING: Final = "Cloudflare's CNAME at the apex was imported as an ALIAS"


def is_own_comment(line: str) -> bool:
    """Return True if the line has the header of an export, or the tags of a record."""
    return line.startswith(";; Domain:") or "cf_tags=" in line


def is_own_server(name: str) -> bool:
    return name.lower().endswith(".ns.cloudflare.com.")
