"""The key-value store over HTTP: `/v1/kv`, `/v1/txn`, `/v1/watch` and `/v1/leases`.

Keys in paths and queries are percent-escaped bytes. The body of a PUT is the value as it is, and so is the
answer to a GET that accepts `application/octet-stream`; all else is JSON with bytes in base64. Reads wait for
the consistency they ask for (by default linearizable), then read the local replica.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Sequence
from typing import Any, Final

import msgspec
from aiohttp import web

from aspen import kv_types, limits
from aspen.errors import HttpError, KeyValueStoreError
from aspen.http.kv import api
from aspen.http.kv.requests import RANGE, Cursor, cursor_of, key_of, lease_of, range_of, txn_of
from aspen.http.kv.watches import RevisionChanges, Watch, WatchHub
from aspen.http.server.admin_access import access_of, need_keys
from aspen.http.server.errors import json_response, problem
from aspen.http.server.request import (
    Query,
    bad_query,
    consistency_of,
    flag_of,
    freshness_headers,
    number_of,
    query_of,
    read_body,
    read_json,
)
from aspen.http.server.routing import Request, Router
from aspen.http.server.sse import ServerSentEvent, event_stream, resume_point
from aspen.state.commands import Rejected
from aspen.state.kv import commands
from aspen.state.kv.leases import KvLease, LmdbLeases
from aspen.state.kv.reader import KvRange, LmdbKv
from aspen.state.ports import Consistency, Proposer, propose_kv

REVISION: Final = "Aspen-Revision"
_GET: Final = api.query_names(api.ONE_KEY["GET"])
_PUT: Final = api.query_names(api.ONE_KEY["PUT"])
_CONDITIONS: Final = api.query_names(api.ONE_KEY["DELETE"])
_SCAN: Final = api.query_names(api.SEVERAL["GET"])
_WATCH: Final = api.query_names(api.WATCH["GET"])
_GET_LEASE: Final = api.query_names(api.ONE_LEASE["GET"])
_LIST_LEASES: Final = api.query_names(api.LEASES["GET"])


class KvRoutes:
    """The handlers. `wall_ms` is this node's clock, for estimates only."""

    def __init__(
        self,
        proposer: Proposer,
        reader: LmdbKv,
        leases: LmdbLeases,
        hub: WatchHub,
        wall_ms: Callable[[], int],
    ) -> None:
        self._proposer = proposer
        self._reader = reader
        self._leases = leases
        self._hub = hub
        self._wall_ms = wall_ms

    def add_routes(self, router: Router) -> None:
        one_key = {"GET": self.get, "PUT": self.put, "POST": self.increment, "DELETE": self.delete}
        router.add("/v1/kv/", one_key, operations=api.ONE_KEY, parameter=api.KEY)
        several = {"GET": self.scan, "POST": self.change_several, "DELETE": self.delete_range}
        router.add("/v1/kv", several, operations=api.SEVERAL)
        router.add("/v1/txn", {"POST": self.txn}, operations=api.TXN)
        router.add("/v1/watch", {"GET": self.watch}, operations=api.WATCH)
        lease = {"GET": self.get_lease, "DELETE": self.revoke_lease, "POST": self.keep_lease_alive}
        router.add("/v1/leases/", lease, operations=api.ONE_LEASE, parameter=api.LEASE)
        leases = {"GET": self.list_leases, "POST": self.grant_lease}
        router.add("/v1/leases", leases, operations=api.LEASES)
        several = {"POST": self.keep_leases_alive}
        router.add("/v1/leases/keepalive", several, operations=api.KEEP_ALIVE)

    # --- one key ------------------------------------------------------------------------------

    async def get(self, request: Request, raw_key: str) -> web.StreamResponse:
        """The entry as JSON, or the bare value; 404 if there is none."""
        query = query_of(request, _GET)
        key = key_of(raw_key)
        revision = number_of(query, "revision")
        headers = await self._fresh(query)
        entry, at = self._reader.look(key, revision)
        headers[REVISION] = str(at)
        headers["Cache-Control"] = "no-store"
        headers["Vary"] = "Accept"
        if entry is None:
            raise HttpError(404, "not_found", "there is no such key", headers=headers)
        if api.OCTETS not in request.headers.get("Accept", ""):
            return json_response(entry, headers=headers)
        headers["Content-Type"] = api.OCTETS
        headers["X-Content-Type-Options"] = "nosniff"
        headers["Aspen-Create-Revision"] = str(entry.create_revision)
        headers["Aspen-Mod-Revision"] = str(entry.mod_revision)
        headers["Aspen-Version"] = str(entry.version)
        headers["Aspen-Lease"] = str(entry.lease)
        return web.Response(body=entry.value, headers=headers)

    async def put(self, request: Request, raw_key: str) -> web.StreamResponse:
        """Set the key to the body; with `if_…`, only if it is as expected."""
        query = query_of(request, _PUT)
        key = key_of(raw_key)
        lease = number_of(query, "lease") or 0
        ttl_ms = number_of(query, "ttl_ms", limits.LEASE_TTL_MAX_MS) or 0
        compares = _CONDITIONS & query.keys()
        if compares and ttl_ms:
            raise bad_query("a condition can't be combined with ttl_ms: grant a lease first, and use lease=")
        value = await read_body(request, limits.KV_VALUE_BYTES, code="value_too_large")
        if compares:
            return await self._compared(
                request, commands.compare_and_swap(_expected(key, query), value, lease)
            )
        return await self._answer(request, commands.KvSet(((key, value),), lease, ttl_ms), api.WRITTEN)

    async def increment(self, request: Request, raw_key: str) -> web.StreamResponse:
        """Add to the number under the key: `{"delta": 1}`."""
        key = key_of(raw_key)
        body = await read_json(request, kv_types.IncrementBody)
        return await self._answer(request, commands.KvIncrement(key, body.delta), api.INCREMENTED)

    async def delete(self, request: Request, raw_key: str) -> web.StreamResponse:
        """Delete the key; `changed` is 0 if there was none."""
        query = query_of(request, _CONDITIONS)
        key = key_of(raw_key)
        if query:
            return await self._compared(request, commands.compare_and_delete(_expected(key, query)))
        return await self._answer(request, commands.KvDelete((key,)), api.WRITTEN)

    async def _compared(self, request: Request, command: commands.KvTxn) -> web.StreamResponse:
        result, headers = await self._write(request, command)
        if result.succeeded:
            return json_response(api.fields_of(result, api.WRITTEN), headers=headers)
        current = result.outcomes[0].entry
        reason = "the key is not as expected"
        return problem(409, "compare_failed", reason, headers, revision=result.revision, current=current)

    # --- several ------------------------------------------------------------------------------

    async def change_several(self, request: Request, _rest: str) -> web.StreamResponse:
        """Set and delete several keys, all or none: `{"pairs": [{"key": …, "value": …}], "deletes": […]}`."""
        body = await read_json(request, kv_types.BatchBody)
        pairs = tuple((pair.key, pair.value) for pair in body.pairs)
        need_keys(request, [*(key for key, _ in pairs), *body.deletes], write=True)
        command: commands.KvPlainCommand
        if not body.deletes:
            command = commands.KvSet(pairs, body.lease, body.ttl_ms)
        elif body.ttl_ms:
            raise HttpError(400, "invalid_request", "deletes don't go with a ttl_ms")
        elif not pairs:
            command = commands.KvDelete(tuple(body.deletes))
        else:
            command = commands.batch(pairs, body.deletes, body.lease)
        return await self._answer(request, command, api.WRITTEN)

    async def delete_range(self, request: Request, _rest: str) -> web.StreamResponse:
        """Delete the first keys of a range, as many as one command may; `more` if there are more."""
        query = query_of(request, RANGE)
        if not query:
            raise bad_query("say which keys: prefix, or start and end (an empty prefix is all keys)")
        range_ = range_of(query)
        return await self._answer(
            request, commands.KvDeleteRange(range_.start, range_.end), api.RANGE_DELETED
        )

    async def txn(self, request: Request, _rest: str) -> web.StreamResponse:
        """Compare, then run one of two lists of operations."""
        body = await read_json(request, kv_types.TxnBody)
        ops = (*body.success, *body.failure)
        need_keys(request, [op.key for op in ops if op.op != "get"], write=True)
        need_keys(request, [each.key for each in body.compare] + [op.key for op in ops], write=False)
        command = txn_of(body)
        result, headers = await self._write(request, command)
        branch = body.success if result.succeeded else body.failure
        results = [
            {"op": "get", "entry": outcome.entry}
            if op.op == "get"
            else {"op": op.op, "changed": outcome.changed}
            for op, outcome in zip(branch, result.outcomes, strict=True)
        ]
        answer = {"revision": result.revision, "succeeded": result.succeeded, "results": results}
        return json_response(answer, headers=headers)

    # --- scans --------------------------------------------------------------------------------

    async def scan(self, request: Request, _rest: str) -> web.StreamResponse:
        """One page of a range, in order; continue with its `cursor`, at the same revision."""
        query = query_of(request, _SCAN)
        cursor = cursor_of(query)
        if cursor is None:
            keys_only, count_only = flag_of(query, "keys_only"), flag_of(query, "count_only")
            range_, revision = range_of(query), number_of(query, "revision")
        else:
            keys_only, count_only = cursor.keys_only, cursor.count_only
            range_, revision = KvRange(cursor.start, cursor.end, cursor.descending), cursor.revision
        most = limits.KV_COUNT_MAX if count_only else limits.KV_SCAN_MAX
        usual = limits.KV_COUNT_MAX if count_only else limits.KV_SCAN_DEFAULT
        limit = number_of(query, "limit", most, 1) or usual
        headers = await self._fresh(query, 0 if cursor is None else cursor.revision)
        without_values = keys_only or count_only
        encoded: list[bytes] = []
        count = 0
        max_bytes = limits.KV_COUNT_MAX * limits.KV_KEY_BYTES if count_only else limits.KV_SCAN_BYTES
        for part in self._reader.slices(range_, limit, max_bytes, revision, keys_only=without_values):
            count += len(part.entries)
            if part.entries and not count_only:
                shown = list(map(api.without_value, part.entries)) if without_values else part.entries
                encoded.append(msgspec.json.encode(shown)[1:-1])
            if part.rest is not None and count < limit:
                await asyncio.sleep(0)  # serves other requests before the next slice
        rest, at = part.rest, part.revision
        headers[REVISION] = str(at)
        headers["Cache-Control"] = "no-store"
        headers["Content-Type"] = "application/json"
        following = None
        if rest is not None:
            following = Cursor(at, rest.start, rest.end, rest.descending, keys_only, count_only).encode()
        tail: dict[str, Any] = {"more": rest is not None, "revision": at, "cursor": following}
        if count_only:
            return web.Response(body=msgspec.json.encode({"count": count, **tail}), headers=headers)
        body = b'{"entries":[' + b",".join(encoded) + b"]," + msgspec.json.encode(tail)[1:]
        return web.Response(body=body, headers=headers)

    # --- watches ------------------------------------------------------------------------------

    async def watch(self, request: Request, _rest: str) -> web.StreamResponse:
        """Every change of the keys in the range, from a revision on (`from`, included) or from now on."""
        query = query_of(request, _WATCH)
        if "key" in query:
            if RANGE & query.keys():
                raise bad_query("a key or a range, not both")
            commands.validate_key(query["key"])
            range_ = KvRange(query["key"], query["key"] + b"\0")
        else:
            range_ = range_of(query)
        keys_only = flag_of(query, "keys_only")
        start = resume_point(request, query.get("from"))
        if start is None or "consistency" in query or "min_revision" in query:
            await self._fresh(query)
        elif start - 1 > self._hub.newest:
            # The client has seen later changes than this replica has, or ones that a restore has lost.
            await self._fresh(query, start - 1)
        watch = self._hub.watch(range_, None if start is None else max(start - 1, 0))
        try:
            first = self._hub.since(watch)  # raises before the answer begins
            events = self._events(watch, first, keys_only=keys_only)
            return await event_stream(request, events, progress=lambda: self._progress(watch))
        finally:
            watch.close()

    async def _events(
        self, watch: Watch, first: list[RevisionChanges], *, keys_only: bool
    ) -> AsyncGenerator[Sequence[ServerSentEvent], None]:
        yield [changes.event(keys_only=keys_only) for changes in first] or (self._progress(watch),)
        while True:
            yield [changes.event(keys_only=keys_only) for changes in await watch.next()]

    def _progress(self, watch: Watch) -> ServerSentEvent:
        last_contact_ms = self._proposer.freshness().last_contact_ms
        data = {"revision": watch.position, "last_contact_ms": last_contact_ms}
        return ServerSentEvent(data, watch.position, "progress")

    # --- leases -------------------------------------------------------------------------------

    async def grant_lease(self, request: Request, _rest: str) -> web.StreamResponse:
        """A new lease: `{"ttl_ms": 30000}`."""
        body = await read_json(request, kv_types.LeaseBody, limits.HTTP_CONTROL_BYTES)
        return await self._answer(request, commands.LeaseGrant(body.ttl_ms), api.GRANTED)

    async def keep_lease_alive(self, request: Request, rest: str) -> web.StreamResponse:
        """Start the lease's time anew."""
        query_of(request)
        await read_body(request, limits.HTTP_CONTROL_BYTES)
        return await self._answer(request, commands.LeaseKeepAlive((lease_of(rest),)), api.GRANTED)

    async def keep_leases_alive(self, request: Request, _rest: str) -> web.StreamResponse:
        """Renew those of the leases that exist: `{"leases": [1, 2]}`."""
        body = await read_json(request, kv_types.LeasesBody, limits.HTTP_CONTROL_BYTES)
        return await self._answer(request, commands.LeaseKeepAlive(tuple(body.leases)), api.Renewed)

    async def revoke_lease(self, request: Request, rest: str) -> web.StreamResponse:
        """End the lease; `changed` is the number of its keys that were deleted at once."""
        query_of(request)
        number = lease_of(rest)
        await self._need_attached(request, number, write=True)
        return await self._answer(request, commands.LeaseRevoke(number), api.REVOKED)

    async def get_lease(self, request: Request, rest: str) -> web.StreamResponse:
        """The lease and its first keys."""
        query = query_of(request, _GET_LEASE)
        number = lease_of(rest)
        headers = await self._fresh(query)
        await self._need_attached(request, number, write=False)
        lease = self._leases.get(number)
        if lease is None:
            raise KeyValueStoreError.LeaseNotFound(f"there is no lease {number}")
        attached = self._leases.keys(number, limits.KV_SCAN_DEFAULT)
        return _uncached({**self._lease_shown(lease), "attached": attached}, headers)

    async def list_leases(self, request: Request, _rest: str) -> web.StreamResponse:
        """Leases in the order of their grants; continue with `after` = the last."""
        query = query_of(request, _LIST_LEASES)
        limit = number_of(query, "limit", limits.KV_SCAN_MAX, 1) or limits.KV_SCAN_DEFAULT
        after = number_of(query, "after") or 0
        headers = await self._fresh(query)
        found = self._leases.after(after, limit + 1)
        return _uncached(
            {"leases": list(map(self._lease_shown, found[:limit])), "more": len(found) > limit}, headers
        )

    async def _need_attached(self, request: Request, number: int, *, write: bool) -> None:
        """Check the keys of a lease: revoking it deletes them."""
        if access_of(request) is not None:
            await self._proposer.barrier(Consistency.CONSISTENT)
            need_keys(request, self._leases.keys(number, limits.KV_COUNT_MAX), write=write)

    def _lease_shown(self, lease: KvLease) -> dict[str, Any]:
        # Clocks may differ: the leader alone, by another clock, decides when a lease has ended.
        left_ms = lease.renewed_at_ms + lease.ttl_ms - self._wall_ms()
        remaining_ms = 0 if lease.ending else min(max(left_ms, 0), lease.ttl_ms)
        return api.fields_of(
            kv_types.LeaseInfo(lease.lease, lease.ttl_ms, remaining_ms, lease.keys), api.LEASE_SHOWN
        )

    # --- the replicated state -----------------------------------------------------------------

    async def _write(self, request: Request, command: commands.KvPlainCommand) -> tuple[Any, dict[str, str]]:
        """The command's result and the headers of the answer. With an `Idempotency-Key`, the command is
        applied once. Raises a kind of `KeyValueStoreError` or of `ProposalError`, or `HttpError`."""
        once = request.headers.get("Idempotency-Key")
        request_id = None if once is None else once.encode("utf-8", "surrogateescape")
        result, replayed = await propose_kv(self._proposer, command, request_id)
        if isinstance(result, Rejected):
            raise HttpError(400, "rejected", result.reason)
        headers = {REVISION: str(result.revision)}
        if replayed:
            headers["Aspen-Replayed"] = "true"
        return result, headers

    async def _answer(
        self, request: Request, command: commands.KvPlainCommand, kind: type[msgspec.Struct]
    ) -> web.StreamResponse:
        """Write, and answer with the fields that `kind` has."""
        result, headers = await self._write(request, command)
        return json_response(api.fields_of(result, kind), headers=headers)

    async def _fresh(self, query: Query, revision: int = 0) -> dict[str, str]:
        """Wait until the local replica is as fresh as asked; the headers that say how fresh it is.

        It must have `min_revision`, and the `revision` at which a cursor continues. After a barrier it has
        them or they don't exist; a stale read waits a moment for them. Raises a kind of `ProposalError`, or
        `KeyValueStoreError.FutureRevision`.
        """
        consistency = consistency_of(query)
        at_least = max(number_of(query, "min_revision") or 0, revision)
        stale = consistency is Consistency.STALE
        if not stale:
            await self._proposer.barrier(consistency)
        if at_least:
            try:
                async with asyncio.timeout(limits.KV_MIN_REVISION_MS / 1_000 if stale else 0):
                    await self._hub.beyond(at_least - 1)
            except TimeoutError:
                raise KeyValueStoreError.FutureRevision(f"revision {at_least} is not known here") from None
        return freshness_headers(self._proposer)


def _expected(key: bytes, query: Query) -> commands.Compare:
    return commands.is_as_expected(
        key, value=query.get("if_value"), mod_revision=number_of(query, "if_mod_revision")
    )


def _uncached(answer: dict[str, Any], headers: dict[str, str]) -> web.StreamResponse:
    return json_response(answer, headers={**headers, "Cache-Control": "no-store"})
