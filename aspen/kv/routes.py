"""HTTP handlers of the key-value store: `/v1/kv`, `/v1/txn`, `/v1/watch` and `/v1/leases`.

Keys in paths and query strings are percent-encoded. The body of a PUT is the raw value, and so is the
response to a GET that accepts `application/octet-stream`. All other bodies are JSON, with bytes in base64.

A read first waits for the requested consistency (linearizable by default), and then reads the local replica.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import chain
from typing import Any, Final

import msgspec
from aiohttp import web

from aspen import limits
from aspen.errors import HttpError, KeyValueStoreError
from aspen.http.key_ranges import encode_cursor, parse_cursor, parse_range
from aspen.http.server.errors import json_response, problem
from aspen.http.server.request import Query, bad_query, freshness_headers, read_body, read_number
from aspen.http.server.routing import Call, Router
from aspen.http.server.sse import ServerSentEvent, event_stream, resume_point
from aspen.http.server.stall_guard import StallGuard
from aspen.kv import responses
from aspen.kv.lease_keeper import LeaseKeeper
from aspen.kv.managed_keys import ManagedKeys, require_unmanaged
from aspen.kv.requests import build_txn
from aspen.kv.watches import RevisionChanges, Watch, WatchHub
from aspen.operations import OCTETS, kv, kv_types
from aspen.operations.kv import Cursor
from aspen.state.commands import Rejected
from aspen.state.kv import commands
from aspen.state.kv.leases import KvLease, LmdbLeases
from aspen.state.kv.reader import KvSlice, LmdbKv
from aspen.state.ports import Consistency, Proposer, propose_kv, require_data

REVISION_HEADER: Final = "Aspen-Revision"
_EncodedSlice = tuple[KvSlice, bytes]
"""A slice of a scan, and its entries as comma-separated JSON objects."""


@dataclass
class KvRoutes:
    proposer: Proposer
    reader: LmdbKv
    leases: LmdbLeases
    lease_keeper: LeaseKeeper
    hub: WatchHub
    managed: ManagedKeys
    stall_guard: StallGuard

    def add_routes(self, router: Router) -> None:
        router.add({kv.GET: self.get, kv.PUT: self.put, kv.INCREMENT: self.increment, kv.DELETE: self.delete})
        router.add({kv.SCAN: self.scan, kv.BATCH: self.batch, kv.DELETE_RANGE: self.delete_range})
        router.add({kv.TXN: self.txn, kv.WATCH: self.watch})
        router.add({kv.LEASES: self.list_leases, kv.GRANT: self.grant_lease, kv.LEASE: self.get_lease})
        router.add({kv.KEEP_ALIVE: self.keep_lease_alive, kv.KEEP_ALIVE_BATCH: self.keep_leases_alive})
        router.add({kv.REVOKE: self.revoke_lease})

    # --- Single keys --------------------------------------------------------------------------

    async def get(self, call: Call, key: bytes) -> web.StreamResponse:
        def read() -> tuple[tuple[kv_types.KvEntry | None, int], int]:
            entry, revision = self.reader.get_with_revision(key, call.query.get("revision"))
            return (entry, revision), responses.estimated_bytes(entry)

        headers = await self._wait_until_fresh(call)
        entry, revision = await call.read_within_budget(read)
        headers[REVISION_HEADER] = str(revision)
        headers["Vary"] = "Accept"
        if entry is None:
            raise HttpError(404, "not_found", "key not found", headers=headers)
        if OCTETS not in call.request.headers.get("Accept", ""):
            return json_response(entry, headers=headers)
        headers["Content-Type"] = OCTETS
        headers["X-Content-Type-Options"] = "nosniff"
        headers["Aspen-Create-Revision"] = str(entry.create_revision)
        headers["Aspen-Mod-Revision"] = str(entry.mod_revision)
        headers["Aspen-Version"] = str(entry.version)
        headers["Aspen-Lease"] = str(entry.lease)
        return web.Response(body=entry.value, headers=headers)

    async def put(self, call: Call, key: bytes, value: bytes) -> web.StreamResponse:
        query = call.query
        lease = query.get("lease", 0)
        ttl_ms = query.get("ttl_ms", 0)
        if "if_value" not in query and "if_mod_revision" not in query:
            return await self._write_and_respond(call, commands.KvSet(((key, value),), lease, ttl_ms))
        if ttl_ms:
            raise bad_query("a condition can't be combined with ttl_ms: grant a lease first, and use lease=")
        return await self._write_conditionally(
            call, commands.compare_and_swap(_build_precondition(key, query), value, lease)
        )

    async def increment(self, call: Call, key: bytes, body: kv_types.IncrementBody) -> web.StreamResponse:
        return await self._write_and_respond(call, commands.KvIncrement(key, body.delta))

    async def delete(self, call: Call, key: bytes) -> web.StreamResponse:
        if call.query:  # The query parameters of this route are all preconditions.
            return await self._write_conditionally(
                call, commands.compare_and_delete(_build_precondition(key, call.query))
            )
        return await self._write_and_respond(call, commands.KvDelete((key,)))

    async def _write_conditionally(self, call: Call, command: commands.KvTxn) -> web.StreamResponse:
        result, headers = await self._write(call, command)
        if result.succeeded:
            return json_response(responses.select_fields(result, call.route.answer_type), headers=headers)
        current = result.outcomes[0].entry  # The transaction's failure branch reads the key.
        reason = "the key doesn't satisfy the condition"
        return problem(409, "compare_failed", reason, headers, revision=result.revision, current=current)

    # --- Batches, ranges and transactions -----------------------------------------------------

    async def batch(self, call: Call, body: kv_types.BatchBody) -> web.StreamResponse:
        pairs = tuple((pair.key, pair.value) for pair in body.pairs)
        call.caller.require_key_access([*(key for key, _ in pairs), *body.deletes], write=True)
        command: commands.KvPlainCommand
        if not body.deletes:
            command = commands.KvSet(pairs, body.lease, body.ttl_ms)
        elif body.ttl_ms:
            raise HttpError(400, "invalid_request", "deletes can't be combined with ttl_ms")
        elif not pairs:
            command = commands.KvDelete(tuple(body.deletes))
        else:
            command = commands.batch(pairs, body.deletes, body.lease)
        return await self._write_and_respond(call, command)

    async def delete_range(self, call: Call) -> web.StreamResponse:
        if not call.query:
            raise bad_query("specify a prefix, or start and end (an empty prefix matches all keys)")
        range_ = parse_range(call.query)
        return await self._write_and_respond(call, commands.KvDeleteRange(range_.start, range_.end))

    async def txn(self, call: Call, body: kv_types.TxnBody) -> web.StreamResponse:
        ops = (*body.success, *body.failure)
        call.caller.require_key_access([op.key for op in ops if op.op != "get"], write=True)
        compared_keys = [comparison.key for comparison in body.compare]
        call.caller.require_key_access(compared_keys + [op.key for op in ops], write=False)
        result, headers = await self._write(call, build_txn(body))
        return json_response(_txn_response(body, result), headers=headers)

    # --- Scans --------------------------------------------------------------------------------

    async def scan(self, call: Call) -> web.StreamResponse:
        """Return one page of a key range.

        The page is read and encoded in slices, so that a large scan doesn't block the event loop. The JSON
        document is then assembled from the encoded slices.
        """
        query = call.query
        cursor = parse_cursor(query)
        range_ = parse_range(query)
        if cursor is None:
            keys_only = query.get("keys_only", False)
            count_only = query.get("count_only", False)
            revision = query.get("revision")
        else:
            keys_only = cursor.keys_only
            count_only = cursor.count_only
            revision = cursor.revision
        max_limit = limits.KV_COUNT_MAX if count_only else limits.KV_SCAN_MAX
        default_limit = limits.KV_COUNT_MAX if count_only else limits.KV_SCAN_DEFAULT
        limit = read_number("limit", 1, max_limit, query["limit"]) if "limit" in query else default_limit
        headers = await self._wait_until_fresh(call, revision=0 if cursor is None else cursor.revision)

        without_values = keys_only or count_only
        encoded_slices: list[bytes] = []
        count = 0
        max_bytes = limits.KV_COUNT_MAX * limits.KV_KEY_BYTES if count_only else limits.KV_SCAN_BYTES

        def encode(chunk: KvSlice) -> _EncodedSlice:
            if count_only:
                return chunk, b""
            items = list(map(responses.without_value, chunk.entries)) if keys_only else chunk.entries
            return chunk, responses.encode_items(items)

        def start_reading() -> tuple[Iterable[_EncodedSlice], int]:
            slices = self.reader.slices(range_, limit, max_bytes, revision, keys_only=without_values)
            first = next(slices)
            is_whole_page = first.remainder is None or len(first.entries) == limit
            if not is_whole_page:
                return map(encode, chain([first], slices)), limits.RESPONSE_PAGE_BYTES
            _, encoded = encode(first)
            return [(first, encoded)], len(encoded)

        for chunk, encoded in await call.read_within_budget(start_reading):
            count += len(chunk.entries)
            if encoded:
                encoded_slices.append(encoded)
            if chunk.remainder is not None and count < limit:
                await asyncio.sleep(0)

        # `chunk` is now the last slice. Its remainder is the part of the range that is left for later pages.
        remaining = chunk.remainder
        headers[REVISION_HEADER] = str(chunk.revision)
        headers["Content-Type"] = "application/json"
        next_cursor = None
        if remaining is not None:
            next_cursor = encode_cursor(
                Cursor(
                    chunk.revision,
                    remaining.start,
                    remaining.end,
                    remaining.descending,
                    keys_only,
                    count_only,
                )
            )
        page = responses.Page(more=remaining is not None, revision=chunk.revision, cursor=next_cursor)
        if count_only:
            page.count = count
            body = msgspec.json.encode(page)
        else:
            page.entries = ()
            body = responses.encode_with_items(page, b",".join(encoded_slices))
        return web.Response(body=body, headers=headers)

    # --- Watches ------------------------------------------------------------------------------

    async def watch(self, call: Call) -> web.StreamResponse:
        """Stream the changes in a key range from revision `from` (inclusive), or only future changes."""
        query = call.query
        range_ = parse_range(query)
        keys_only = query.get("keys_only", False)
        if "key" in query:
            commands.validate_key(query["key"])
        start = resume_point(call.request, query.get("from"))
        # Without a start revision, the watch starts at the replica's revision, which must be up to date.
        if start is None or "consistency" in query or "min_revision" in query:
            await self._wait_until_fresh(call)
        elif start - 1 > self.reader.revision():
            # The client has seen a later revision. Either this replica lags, or a restore lost the revision.
            await self._wait_until_fresh(call, start - 1)
        else:
            require_data(self.proposer)
        after_revision = None if start is None else max(start - 1, 0)
        with self.hub.watch(range_, after_revision) as watch:
            # Read the first changes now, while an error can still be reported as an HTTP status.
            backlog = self.hub.take_changes(watch)
            events = self._events(watch, backlog, keys_only=keys_only)
            return await event_stream(call, events, self.stall_guard, partial(self._progress_event, watch))

    async def _events(
        self, watch: Watch, backlog: list[RevisionChanges], *, keys_only: bool
    ) -> AsyncGenerator[Sequence[ServerSentEvent], None]:
        if backlog:
            yield [changes.event(keys_only=keys_only) for changes in backlog]
        else:
            yield (self._progress_event(watch, self.stall_guard.reason),)
        while True:
            yield [changes.event(keys_only=keys_only) for changes in await watch.next()]

    def _progress_event(self, watch: Watch, stalled: str) -> ServerSentEvent:
        last_contact_ms = self.proposer.freshness().last_contact_ms
        data = responses.ProgressEvent(watch.position, last_contact_ms, stalled)
        return ServerSentEvent(data, watch.position, "progress")

    # --- Leases -------------------------------------------------------------------------------

    async def grant_lease(self, call: Call, body: kv_types.LeaseBody) -> web.StreamResponse:
        return await self._write_and_respond(call, commands.LeaseGrant(body.ttl_ms))

    async def keep_lease_alive(self, call: Call, lease_id: int) -> web.StreamResponse:
        await read_body(call.request, limits.HTTP_CONTROL_BYTES)  # Discard any body.
        return await self._renew_and_respond(call, (lease_id,))

    async def keep_leases_alive(self, call: Call, body: kv_types.LeasesBody) -> web.StreamResponse:
        return await self._renew_and_respond(call, tuple(body.leases))

    async def _renew_and_respond(self, call: Call, lease_ids: tuple[int, ...]) -> web.StreamResponse:
        if kv.IDEMPOTENCY_KEY.name in call.request.headers:  # Only a write can store the key and its result.
            return await self._write_and_respond(call, commands.LeaseKeepAlive(lease_ids))
        require_unmanaged(call.caller, self.managed, commands.LeaseKeepAlive(lease_ids))
        result = await self.lease_keeper.renew(*lease_ids)
        headers = {REVISION_HEADER: str(result.revision)}
        return json_response(responses.select_fields(result, call.route.answer_type), headers=headers)

    async def revoke_lease(self, call: Call, lease_id: int) -> web.StreamResponse:
        await self._authorize_lease(call, lease_id, write=True)
        return await self._write_and_respond(call, commands.LeaseRevoke(lease_id))

    async def get_lease(self, call: Call, lease_id: int) -> dict[str, Any]:
        await self._wait_for_lease_times(call)
        await self._authorize_lease(call, lease_id, write=False)
        lease = self.leases.get(lease_id)
        if lease is None:
            raise KeyValueStoreError.LeaseNotFound(f"there is no lease {lease_id}")
        await call.reserve_memory(min(lease.keys, limits.KV_SCAN_DEFAULT) * limits.KV_KEY_BYTES)
        attached = self.leases.keys(lease_id, limits.KV_SCAN_DEFAULT)
        return {**self._describe_lease(lease), "attached": attached}

    async def list_leases(self, call: Call) -> dict[str, Any]:
        await self._wait_for_lease_times(call)
        limit = call.query["limit"]
        leases = self.leases.after(call.query["after"], limit + 1)
        return {"leases": list(map(self._describe_lease, leases[:limit])), "more": len(leases) > limit}

    async def _wait_for_lease_times(self, call: Call) -> None:
        """Wait until the replica, and this node's renewal times, are as fresh as the request needs."""
        await self._wait_until_fresh(call)
        if call.query.get("consistency") != Consistency.STALE:
            await self.lease_keeper.catch_up()

    async def _authorize_lease(self, call: Call, lease_id: int, *, write: bool) -> None:
        """Check that the caller may access the keys attached to a lease.

        Revoking a lease requires write access, because it deletes those keys.
        """
        if call.caller.is_scoped:
            await self.proposer.barrier(Consistency.CONSISTENT)
            call.caller.require_key_access(self.leases.keys(lease_id, limits.KV_COUNT_MAX), write=write)

    def _describe_lease(self, lease: KvLease) -> dict[str, Any]:
        remaining_ms = self.lease_keeper.remaining_ms(lease)
        info = kv_types.LeaseInfo(lease.lease, lease.ttl_ms, remaining_ms, lease.keys)
        return responses.select_fields(info, responses.LEASE_DETAILS)

    # --- Access to the replicated state -------------------------------------------------------

    async def _write(self, call: Call, command: commands.KvPlainCommand) -> tuple[Any, dict[str, str]]:
        """Propose a command, and return its result and the response headers.

        If the request has an `Idempotency-Key`, the command is applied at most once. Raises
        `KeyValueStoreError`, `ProposalError` or `HttpError`.
        """
        require_unmanaged(call.caller, self.managed, command)
        if isinstance(command, commands.KvTxn):
            await call.reserve_memory(self._estimate_result_bytes(command))
        idempotency_key = call.request.headers.get(kv.IDEMPOTENCY_KEY.name)
        request_id = None if idempotency_key is None else idempotency_key.encode("utf-8", "surrogateescape")
        result, replayed = await propose_kv(self.proposer, command, request_id)
        if isinstance(result, Rejected):
            raise HttpError(400, "rejected", result.reason)
        headers = {REVISION_HEADER: str(result.revision)}
        if replayed:
            headers["Aspen-Replayed"] = "true"
        return result, headers

    def _estimate_result_bytes(self, txn: commands.KvTxn) -> int:
        """Estimate the size of the entries that a transaction returns, from their size in this replica."""
        size_bytes = 0
        for op in (*txn.success, *txn.failure):
            # An invalid key can't be looked up. It is rejected when the transaction is proposed.
            if isinstance(op, commands.TxnGet) and 0 < len(op.key) <= limits.KV_KEY_BYTES:
                size_bytes += responses.estimated_bytes(self.reader.get(op.key))
                if size_bytes >= limits.RESPONSE_PAGE_BYTES:
                    return limits.RESPONSE_PAGE_BYTES
        return size_bytes

    async def _write_and_respond(self, call: Call, command: commands.KvPlainCommand) -> web.StreamResponse:
        """Propose a command, and respond with the result fields that the route declares."""
        result, headers = await self._write(call, command)
        return json_response(responses.select_fields(result, call.route.answer_type), headers=headers)

    async def _wait_until_fresh(self, call: Call, revision: int = 0) -> dict[str, str]:
        """Wait until the replica is as fresh as the request requires, and return the freshness headers.

        The replica must also have reached two revisions: the request's `min_revision`, and the `revision`
        from which a scan or watch continues. A stale read waits briefly for them. A consistent read fails
        immediately if one is missing, because the replica has already caught up with the leader.

        Raises `ProposalError` or `KeyValueStoreError.FutureRevision`.
        """
        await call.wait_for_consistency(self.proposer)
        min_revision = max(call.query.get("min_revision", 0), revision)
        if min_revision:
            is_stale_read = call.query.get("consistency") == Consistency.STALE
            timeout_s = limits.KV_MIN_REVISION_MS / 1_000 if is_stale_read else 0
            try:
                async with asyncio.timeout(timeout_s):
                    await self.hub.wait_past(min_revision - 1)
            except TimeoutError:
                raise KeyValueStoreError.FutureRevision(
                    f"this node hasn't reached revision {min_revision}"
                ) from None
            call.headers |= freshness_headers(self.proposer)
        return call.headers


def _txn_response(body: kv_types.TxnBody, result: commands.KvTxnResult) -> responses.TxnAnswer:
    branch = body.success if result.succeeded else body.failure
    results = []
    for op, outcome in zip(branch, result.outcomes, strict=True):
        if op.op == "get":
            entry = None if outcome.found is None else responses.Entry(*outcome.found)
            results.append(responses.OperationResult("get", entry=entry))
        else:
            results.append(responses.OperationResult(op.op, changed=outcome.changed))
    return responses.TxnAnswer(result.revision, result.succeeded, tuple(results))


def _build_precondition(key: bytes, query: Query) -> commands.Compare:
    return commands.build_precondition(
        key, value=query.get("if_value"), mod_revision=query.get("if_mod_revision")
    )
