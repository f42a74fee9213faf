"""The HTTP handler of `/v1/watch`."""

from __future__ import annotations

from dataclasses import dataclass

from aspen.base.eventual import resolve
from aspen.http.key_ranges import parse_range
from aspen.http.server.reply import Response
from aspen.http.server.routing import Call, Router
from aspen.http.server.sse import EventStream, encode_event, resume_point
from aspen.http.server.stall_guard import StallGuard
from aspen.http.submitter import Submitter
from aspen.kv.freshness import when_fresh
from aspen.kv.watches import Watch, WatchHub
from aspen.operations import kv, kv_responses
from aspen.state.kv.reader import LmdbKv
from aspen.state.kv.validation import validate_key
from aspen.state.ports import require_data


@dataclass
class WatchRoutes:
    proposer: Submitter
    reader: LmdbKv
    hub: WatchHub
    stall_guard: StallGuard

    def add_routes(self, router: Router) -> None:
        router.add({kv.WATCH: self.watch})

    async def watch(self, call: Call) -> Response:
        """Stream the changes in a key range from revision `from` (inclusive), or only future changes."""
        query = call.query
        range_ = parse_range(query)
        keys_only = query.get("keys_only", False)
        if "key" in query:
            validate_key(query["key"])
        start = resume_point(call.request, query.get("from"))
        # Without a start revision, the watch starts at the replica's revision, which must be up to date.
        if start is None or "consistency" in query or "min_revision" in query:
            await resolve(when_fresh(call, self.proposer, self.hub))
        elif start - 1 > self.reader.revision():
            # The client has seen a later revision. Either this replica lags, or a restore lost the revision.
            await resolve(when_fresh(call, self.proposer, self.hub, start - 1))
        else:
            require_data(self.proposer)
        after_revision = None if start is None else max(start - 1, 0)
        with self.hub.watch(range_, after_revision, keys_only=keys_only) as watch:
            return await _WatchStream(call, self, watch).serve()


class _WatchStream(EventStream):
    def __init__(self, call: Call, routes: WatchRoutes, watch: Watch) -> None:
        super().__init__(call, routes.stall_guard)
        self._proposer = routes.proposer
        self._hub = routes.hub
        self._watch = watch
        watch.on_change = self.deliver
        # Read the first changes now, while an error can still be reported as an HTTP status.
        self._backlog = self._hub.take_events(watch)

    def first_events(self) -> bytes:
        backlog, self._backlog = self._backlog, b""
        return backlog or super().first_events()

    def take_events(self) -> tuple[bytes, bool]:
        events = self._hub.take_events(self._watch)
        return events, not self._watch.is_idle

    def progress(self, stalled: str) -> bytes:
        position = self._hub.position(self._watch)
        data = kv_responses.ProgressEvent(position, self._proposer.freshness().last_contact_ms, stalled)
        return encode_event("progress", data, position)
