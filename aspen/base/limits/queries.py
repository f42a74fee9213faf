"""Limits of gathering the queries of all members. Those of a single node are in `dns.py`."""

from __future__ import annotations

from typing import Final

# The default and the maximum number of rows in each ranking.
QUERY_TOP_DEFAULT: Final = 10
QUERY_TOP_MAX: Final = 100
# The names of this many clients are looked up in one step, between which other requests are served.
QUERY_CLIENT_NAMES_SLICE: Final = 16
# The room in each time bucket for the names that are asked with another type than A, and the same again for
# the clients of failing names.
QUERY_NAME_DETAILS_BYTES: Final = 32 * 1_024
# A member that doesn't answer a request within this time is reported as left out.
QUERY_MEMBER_TIMEOUT_MS: Final = 3_000
# A node works on at most this many summaries of its statistics at once.
QUERY_RUNNING_SUMMARIES: Final = 16
# One token or user may have this many of a node's watches, and as many of its summaries.
QUERY_READER_SLOTS: Final = 6
# Only administrators get this many last watches, and last summaries.
QUERY_ADMIN_SLOTS: Final = 4
# Members that start within this time of the first one have started together.
QUERY_START_SPREAD_S: Final = 30
# A node remembers this many requests, to recognize one that is delivered twice.
QUERY_RECENT_REQUESTS: Final = 1_024
# A member holds the poll of a watch for this long if nothing matches. The next poll follows after the pause.
QUERY_POLL_WAIT_MS: Final = 500
QUERY_POLL_PAUSE_MS: Final = 100
# A member discards a watch that hasn't been polled for this long.
QUERY_WATCH_EXPIRY_MS: Final = 10_000
# At this interval, a watch retries the members that are left out, and looks for new ones.
QUERY_WATCH_RETRY_MS: Final = 1_000
# A watch keeps this many queries for a client that reads slowly.
QUERY_WATCH_UNREAD: Final = 2_000

assert 2 * QUERY_POLL_WAIT_MS < QUERY_MEMBER_TIMEOUT_MS < QUERY_WATCH_EXPIRY_MS // 2
