"""Compiles the text that a user searches for."""

from __future__ import annotations

import ipaddress
import re
from contextlib import suppress

from aspen.base.limits import ZONE_SEARCH_CHARS
from aspen.dns.text.lenient import ascii_name
from aspen.errors import InputError


def compile_text_query(text_untrusted: str) -> re.Pattern[str]:
    """Compile a query into a pattern for lower-cased text. Raises `InputError`.

    IGNORECASE is avoided because it can take seconds on one long value. An IP address doesn't match inside a
    longer address (10.0.0.1 doesn't match 10.0.0.12), but it does match the name of its PTR record.
    """
    text = text_untrusted.strip().lower()
    if not 1 <= len(text) <= ZONE_SEARCH_CHARS:
        raise InputError(f"a search query must be 1 to {ZONE_SEARCH_CHARS} characters")
    with suppress(ValueError):
        address = ipaddress.ip_address(text)
        spellings = [text, str(address), address.reverse_pointer]
        digit = r"\d" if "." in text else r"[\da-f]"
        # Match any of the spellings, unless a digit comes directly before or after it.
        return re.compile(rf"(?<!{digit})({'|'.join(map(re.escape, spellings))})(?!{digit})")
    spellings = [text] if text.isascii() else [text, *_dns_spellings(text_untrusted.strip())]
    return re.compile("|".join(map(re.escape, spellings)))


def _dns_spellings(text: str) -> list[str]:
    """Return non-ASCII text as it is written in strings (RFC 1035 §5.1) and in names (RFC 5890)."""
    octets = text.encode(errors="surrogateescape").lower()
    spellings = ["".join(chr(octet) if octet < 0x80 else f"\\{octet}" for octet in octets)]
    with suppress(InputError):
        spellings.append(ascii_name(text, lambda _note: None).lower())
    return spellings
