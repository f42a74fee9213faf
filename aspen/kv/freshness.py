"""How a read of the key-value store waits for the consistency and the revision that it asks for."""

from __future__ import annotations

import asyncio

from aspen.base.eventual import Eventual, then
from aspen.errors import KeyValueStoreError
from aspen.http.server.request import freshness_headers
from aspen.http.server.routing import Call
from aspen.http.submitter import Submitter
from aspen.kv.watches import WatchHub
from aspen.state.ports import Consistency

# A stale read with `min_revision` waits at most this long for the replica to catch up.
KV_MIN_REVISION_MS: int = 4_000  # not `Final`, because tests change it


def when_fresh(call: Call, proposer: Submitter, hub: WatchHub, revision: int = 0) -> Eventual[None]:
    """Wait until the replica is as fresh as the request requires, and add the freshness headers to the call.

    The replica must also have reached two revisions: the request's `min_revision`, and the `revision`
    from which a scan or watch continues. A stale read waits briefly for them. A consistent read fails
    immediately if one is missing, because the replica has already caught up with the leader.

    Raises `ProposalError` or `KeyValueStoreError.FutureRevision`.
    """
    consistent = call.when_consistent(proposer)
    min_revision = max(call.query.get("min_revision", 0), revision)
    if not min_revision:
        return consistent
    return then(consistent, lambda _: _reach(call, proposer, hub, min_revision))


async def _reach(call: Call, proposer: Submitter, hub: WatchHub, revision: int) -> None:
    is_stale_read = call.query.get("consistency") == Consistency.STALE
    try:
        async with asyncio.timeout(KV_MIN_REVISION_MS / 1_000 if is_stale_read else 0):
            await hub.wait_past(revision - 1)
    except TimeoutError:
        raise KeyValueStoreError.FutureRevision(f"this node hasn't reached revision {revision}") from None
    call.headers |= freshness_headers(proposer)
