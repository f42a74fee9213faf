"""The limits that shape the system, in one module for each area.

A limit is here if several modules share it, if the manual lists it, or if it is part of the format. A
constant that one module uses lives in that module.

A relation between limits is asserted where they are defined. If they are defined in different places,
`tests/base/test_limits.py` checks it.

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
from aspen.base.limits.http import *
from aspen.base.limits.kv import *
from aspen.base.limits.net import *
from aspen.base.limits.node import *
from aspen.base.limits.notifications import *
from aspen.base.limits.pkarr import *
from aspen.base.limits.raft import *
from aspen.base.limits.store import *
from aspen.base.limits.tls import *
from aspen.base.limits.zones import *

# The following relations must hold however the limits are tuned.
# The HTTP and HTTPS listeners share one pool of connections, which must have room for both of them.
assert 2 * (HTTP_IN_FLIGHT + HTTP_STREAMS) < TCP_ACTIVE_CONNECTIONS
assert min(RESPONSE_SMALL_BYTES, KV_COMMAND_BYTES // KV_BATCH_COMMANDS) >= KV_SHARED_WRITE_BYTES
assert KV_VALUE_BYTES < HTTP_BODY_BYTES < RAFT_ENTRY_BYTES < RAFT_FRAME_BYTES
# A scan's last value may exceed the size of its page, and base64 adds a third.
assert (KV_SCAN_BYTES + KV_VALUE_BYTES) * 4 / 3 < RESPONSE_PAGE_BYTES
# A zone that is restored from its history must still have valid signatures.
assert HISTORY_COPY_RETENTION_MS < 1_000 * (DNSSEC_REFRESH_S - DNSSEC_MIN_VALIDITY_S)
assert RELAY_CLIENTS + HTTP_CONNECTIONS_PER_CLIENT < HTTP_CONNECTIONS
assert NET_DIAL_MS < JOIN_SERVE_MS < JOIN_TIMEOUT_MS
assert TICKET_CHARS <= CONFIG_TEXT_CHARS
# A client must receive the node's timeout error before its own timeout expires.
assert max(RAFT_PROPOSE_MS, RAFT_READ_MS) + RAFT_EXTRA_WAIT_MS < CLIENT_REQUEST_MS
# An ordinary write that has just begun must get its response before a stopping node closes the connection.
assert RAFT_PROPOSE_MS < SHUTDOWN_MS
assert AUTOMATIC_IDEMPOTENCY_KEYS <= KV_REQUESTS // 2
assert CLIENT_REPEAT_MS <= KV_REQUEST_MS // 2
