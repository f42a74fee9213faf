"""Limits of the audit log. Those that are part of the replicated format are in `format.py`."""

from __future__ import annotations

from typing import Final

# If the log exceeds the first size, the leader trims it to the second. The gap makes trimming rare, because
# each time the leader has to scan the whole log.
AUDIT_BYTES: Final = 32 * 1_048_576
AUDIT_TRIMMED_BYTES: Final = 27 * 1_048_576

# The default and the maximum number of entries in a page.
AUDIT_PAGE_DEFAULT: Final = 100
AUDIT_PAGE_MAX: Final = 1_000
# A page ends early once the search for its entries has taken this long.
AUDIT_SCAN_MS: Final = 2_000

# The entry for a membership change is written after the change, which waits at most this long for it.
AUDIT_RECORD_MS: Final = 2_000

assert AUDIT_TRIMMED_BYTES < AUDIT_BYTES
