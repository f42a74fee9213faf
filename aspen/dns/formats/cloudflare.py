"""Recognizes the zone files that Cloudflare exports."""

from __future__ import annotations

from typing import Final

AUTOMATIC_TTL: Final = 1
"""The TTL that stands for Cloudflare's setting "automatic"."""
SERVED_TTL: Final = 300
"""The TTL that Cloudflare serves for that setting."""
AUTOMATIC_TTL_WARNING: Final = f"Cloudflare's automatic TTL was read as {SERVED_TTL} seconds throughout"
PROXIED_TAG: Final = "cf-proxied:true"
APEX_CNAME_WARNING: Final = "Cloudflare's CNAME at the apex was imported as an ALIAS"


def is_own_comment(line: str) -> bool:
    """Return True if the line has the header of an export, or the tags of a record."""
    return line.startswith(";; Domain:") or "cf_tags=" in line


def is_own_server(name: str) -> bool:
    return name.lower().endswith(".ns.cloudflare.com.")


def proxied_warning(name: str, target: str) -> str:
    is_placeholder = target in ("100::", "192.0.2.0", "192.0.2.1")
    if is_placeholder or target.lower().removesuffix(".").endswith(".cfargotunnel.com"):
        return f"Cloudflare proxied {name}, and {target} works only behind its proxy: replace the record"
    return f"Cloudflare proxied {name}, but clients will now see {target} and connect to it directly"
