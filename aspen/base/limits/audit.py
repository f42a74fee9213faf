"""Limits of the audit log. Those that are part of the replicated format are in `format.py`."""

from __future__ import annotations

from typing import Final

from aspen.base.limits.format import AUDIT_DESCRIPTION_BYTES

# The leader checks the size of the log at this interval. If the log exceeds the first size, it is trimmed to
# the second. The gap makes trimming rare, because each time the leader has to scan the whole log.
AUDIT_CHECK_MS: Final = 10_000
AUDIT_BYTES: Final = 32 * 1_048_576
AUDIT_TRIMMED_BYTES: Final = 27 * 1_048_576

# A change to a setting is described by at most this many removed and added lines, each of this length.
AUDIT_NOTE_LINES: Final = 100
AUDIT_LINE_CHARS: Final = 300

# The default and the maximum number of entries in a page.
AUDIT_PAGE_DEFAULT: Final = 100
AUDIT_PAGE_MAX: Final = 1_000
# A page ends early once its entries list this many lines, or the search for them has taken this long.
AUDIT_PAGE_LINES: Final = 10_000
AUDIT_SCAN_MS: Final = 2_000
# A search reads this many entries in one transaction.
AUDIT_SCAN_ENTRIES: Final = 100

# The entry for a membership change is written after the change, which waits at most this long for it.
AUDIT_RECORD_MS: Final = 2_000
# The leader records a membership change itself if the node that made it hasn't done so within this time.
AUDIT_MEMBERSHIP_GRACE_MS: Final = 5_000

assert AUDIT_TRIMMED_BYTES < AUDIT_BYTES
assert AUDIT_RECORD_MS < AUDIT_MEMBERSHIP_GRACE_MS
# A note has two lists of lines, and a character takes up to four bytes.
assert 2 * AUDIT_NOTE_LINES * 4 * AUDIT_LINE_CHARS < AUDIT_DESCRIPTION_BYTES
