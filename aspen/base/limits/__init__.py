"""The limits that shape the system, in one module for each area.

A limit is here if the manual lists it, if several modules or a test's override depend on it, or if it must
keep a relation to such a limit. Any other constant lives in the module that uses it.

The suffix of a name is its unit, and a name without a suffix is a count. Import limits from this package
rather than from its modules.

If users can reach a limit, add it to `scripts/limits.md.in`, from which the manual's list is generated.

A limit that compiled modules read and tests change is not `Final`, because mypyc would inline it.

The values in `format.py` are not tunable. They are part of the replicated format and must never change.
"""

# ruff: noqa: F403, F405

from aspen.base.limits.audit import *
from aspen.base.limits.bulk import *
from aspen.base.limits.checks import *
from aspen.base.limits.client import *
from aspen.base.limits.cluster import *
from aspen.base.limits.discovery import *
from aspen.base.limits.dns import *
from aspen.base.limits.dnssec import *
from aspen.base.limits.format import *
from aspen.base.limits.front_end import *
from aspen.base.limits.http import *
from aspen.base.limits.kv import *
from aspen.base.limits.net import *
from aspen.base.limits.node import *
from aspen.base.limits.notifications import *
from aspen.base.limits.pkarr import *
from aspen.base.limits.queries import *
from aspen.base.limits.raft import *
from aspen.base.limits.records import *
from aspen.base.limits.store import *
from aspen.base.limits.tls import *
from aspen.base.limits.zones import *

# The following relations must hold however the limits are tuned.
assert (
    CERTIFICATE_WARN_FRACTION < ACME_RENEW_LATEST_FRACTION < ACME_RENEW_FRACTION < ACME_RENEW_SHORT_FRACTION
)
# The HTTP and HTTPS listeners share one pool of connections, which must have room for both of them.
assert 2 * (HTTP_IN_FLIGHT + HTTP_STREAMS) < TCP_ACTIVE_CONNECTIONS
assert min(RESPONSE_SMALL_BYTES, KV_COMMAND_BYTES // KV_BATCH_COMMANDS) >= KV_SHARED_WRITE_BYTES
assert KV_VALUE_BYTES < HTTP_BODY_BYTES < RAFT_ENTRY_BYTES < RAFT_FRAME_BYTES
# A scan's last value may exceed the size of its page, and base64 adds a third.
assert (KV_SCAN_BYTES + KV_VALUE_BYTES) * 4 / 3 < RESPONSE_PAGE_BYTES
# A client must see its zone import make progress before it times out.
assert 2 * ZONE_STAGE_KEEPALIVE_MS < CLIENT_IDLE_TIMEOUT_MS
# A zone that is restored from its history must still have valid signatures.
assert HISTORY_COPY_RETENTION_MS < 1_000 * (DNSSEC_REFRESH_S - DNSSEC_MIN_VALIDITY_S)
assert RAFT_MESSAGE_BYTES <= RAFT_INFLIGHT_BYTES <= NET_SEND_BACKLOG_BYTES
assert RAFT_FRAME_BYTES < NET_RECEIVE_WINDOW_BYTES
# The flow control window advances only in steps of a quarter, so up to a quarter of it can be unavailable.
# A frame must fit into the other three quarters.
assert SNAPSHOT_FRAME_BYTES < NET_STREAM_WINDOW_BYTES * 3 // 4
assert RELAY_CLIENTS + HTTP_CONNECTIONS_PER_CLIENT < HTTP_CONNECTIONS
assert NET_DIAL_MS < JOIN_SERVE_MS < JOIN_TIMEOUT_MS
assert JOIN_TICKET_CLIENTS < NET_UNAUTHENTICATED < NET_CONNECTIONS
assert TICKET_CHARS <= CONFIG_TEXT_CHARS
assert RAFT_MEMBERS < GOSSIP_PEERS < GOSSIP_IDS
# During bootstrap, the contacts that have responded must leave room for those that haven't yet.
assert 4 * RAFT_MEMBERS <= BOOTSTRAP_CONTACTS
assert HTTP_HEARTBEAT_MS < CLIENT_WATCH_IDLE_TIMEOUT_MS < CLIENT_IDLE_TIMEOUT_MS
# A member's report of a disk fault expires after the member timeout, so it must be repeated more often.
assert 2 * DISK_REPORT_MS < NET_MEMBER_TIMEOUT_MS
# A member without space for a snapshot must keep reporting a full disk until the leader's next poll.
assert REPLACE_POLL_MS < SNAPSHOT_DISK_FULL_MS
assert NET_DIAL_MS + SNAPSHOT_SUPERSEDE_MS < SNAPSHOT_REQUEST_TIMEOUT_MS
# A client must receive the node's timeout error before its own timeout expires.
assert max(RAFT_PROPOSE_MS, RAFT_READ_MS) + RAFT_EXTRA_WAIT_MS < CLIENT_REQUEST_MS
# An ordinary write that has just begun must get its response before a stopping node closes the connection.
assert RAFT_PROPOSE_MS < SHUTDOWN_MS
assert SHUTDOWN_LEADER_TRANSFER_MS + SHUTDOWN_MS + 2 * TLS_CLOSE_MS + DNS_WORKER_STOP_MS < SHUTDOWN_FORCED_MS
assert AUTOMATIC_IDEMPOTENCY_KEYS <= KV_REQUESTS // 2
assert CLIENT_REPEAT_MS <= KV_REQUEST_MS // 2
# A refusal has three texts, and JSON needs up to six bytes for a character.
assert 3 * 6 * STORED_REFUSAL_CHARS + 100 <= KV_REQUEST_RESULT_BYTES
