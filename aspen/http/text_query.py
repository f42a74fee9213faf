"""Compiles the text that a user searches for."""

from __future__ import annotations

import ipaddress
import re
from contextlib import suppress

from aspen.errors import InputError
from aspen.limits import ZONE_SEARCH_CHARS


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
    return re.compile(re.escape(text))
