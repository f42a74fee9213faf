"""Limits of gathering the queries of all members. Those of a single node are in `dns.py`."""

from __future__ import annotations

from typing import Final

# The default and the maximum number of rows in each ranking.
QUERY_TOP_DEFAULT: Final = 10
QUERY_TOP_MAX: Final = 100
# A member that doesn't answer a request within this time is reported as left out.
QUERY_MEMBER_TIMEOUT_MS: Final = 3_000
# A node works on at most this many summaries of its statistics at once.
QUERY_RUNNING_SUMMARIES: Final = 16
# One token or user may have this many of a node's watches, and as many of its summaries.
QUERY_READER_SLOTS: Final = 6
# Only administrators get this many last watches, and last summaries.
QUERY_ADMIN_SLOTS: Final = 4
# A member holds the poll of a watch for this long if nothing matches. The next poll follows after the pause.
QUERY_POLL_WAIT_MS: Final = 500
QUERY_POLL_PAUSE_MS: Final = 100
# A member discards a watch that hasn't been polled for this long.
QUERY_WATCH_EXPIRY_MS: Final = 10_000
# At this interval, a watch retries the members that are left out, and looks for new ones.
QUERY_WATCH_RETRY_MS: Final = 1_000

assert 2 * QUERY_POLL_WAIT_MS < QUERY_MEMBER_TIMEOUT_MS < QUERY_WATCH_EXPIRY_MS // 2
