"""Every tunable bound in Aspen, in one module for each area.

The suffix of a name is its unit; a name without one is a count. A limit is defined here even if only one
module uses it, so that this package shows how large everything can grow and how long it can take. Import
limits from this package rather than from its modules.

The values in `format.py` are the exception: they are part of the replicated format and must never change.
"""

# ruff: noqa: F403, F405

from aspen.limits.client import *
from aspen.limits.cluster import *
from aspen.limits.discovery import *
from aspen.limits.dns import *
from aspen.limits.dnssec import *
from aspen.limits.format import *
from aspen.limits.http import *
from aspen.limits.kv import *
from aspen.limits.net import *
from aspen.limits.node import *
from aspen.limits.pkarr import *
from aspen.limits.raft import *
from aspen.limits.store import *
from aspen.limits.tls import *
from aspen.limits.zones import *

# These relations between areas must hold however the limits are tuned.
assert (
    CERTIFICATE_WARN_FRACTION < ACME_RENEW_LATEST_FRACTION < ACME_RENEW_FRACTION < ACME_RENEW_SHORT_FRACTION
)
assert 2 * (HTTP_IN_FLIGHT + HTTP_STREAMS) < TCP_ACTIVE_CONNECTIONS  # HTTP and HTTPS share a pool
assert KV_VALUE_BYTES < HTTP_BODY_BYTES < RAFT_ENTRY_BYTES < RAFT_FRAME_BYTES
assert 2 * ZONE_STAGE_KEEPALIVE_MS < CLIENT_IDLE_TIMEOUT_MS  # a client sees that its import is worked on
assert HISTORY_COPY_RETENTION_MS < 1_000 * (
    DNSSEC_REFRESH_S - DNSSEC_MIN_VALIDITY_S
)  # a restored zone has valid signatures
assert RAFT_MESSAGE_BYTES <= RAFT_INFLIGHT_BYTES <= NET_SEND_BACKLOG_BYTES
assert RAFT_FRAME_BYTES < NET_RECEIVE_WINDOW_BYTES
# A whole frame always fits, though the window moves on in quarters.
assert SNAPSHOT_FRAME_BYTES < NET_STREAM_WINDOW_BYTES * 3 // 4
assert RELAY_CLIENTS + HTTP_CONNECTIONS_PER_CLIENT < HTTP_CONNECTIONS
assert NET_DIAL_MS < JOIN_SERVE_MS < JOIN_TIMEOUT_MS
assert JOIN_TICKET_CLIENTS < NET_UNAUTHENTICATED < NET_CONNECTIONS
assert TICKET_CHARS <= CONFIG_TEXT_CHARS
assert RAFT_MEMBERS < GOSSIP_PEERS < GOSSIP_IDS
assert 4 * RAFT_MEMBERS <= BOOTSTRAP_CONTACTS  # those who answer leave room for those who may
assert HTTP_HEARTBEAT_MS < CLIENT_WATCH_IDLE_TIMEOUT_MS < CLIENT_IDLE_TIMEOUT_MS
assert 2 * DISK_REPORT_MS < NET_MEMBER_TIMEOUT_MS  # a report expires after that time
assert REPLACE_POLL_MS < SNAPSHOT_DISK_FULL_MS  # the leader's check sees each such report
assert NET_DIAL_MS + SNAPSHOT_SUPERSEDE_MS < SNAPSHOT_REQUEST_TIMEOUT_MS
assert RAFT_PROPOSE_MS < CLIENT_REQUEST_MS  # the node's own answer comes first
