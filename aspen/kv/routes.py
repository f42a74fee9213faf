"""The key-value store over HTTP: `/v1/kv`, `/v1/txn`, `/v1/watch` and `/v1/leases`.

Keys in paths and queries are percent-escaped bytes. The body of a PUT is the value as it is, and so is the
answer to a GET that accepts `application/octet-stream`; all else is JSON with bytes in base64. Reads wait for
the consistency they ask for (by default linearizable), then read the local replica.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Sequence
from dataclasses import dataclass
from typing import Any, Final

import msgspec
from aiohttp import web

from aspen import limits
from aspen.errors import HttpError, KeyValueStoreError
from aspen.http.key_ranges import cursor_of, cursor_text, range_of
from aspen.http.server.errors import json_response, problem
from aspen.http.server.request import Query, bad_query, freshness_headers, read_body, read_number
from aspen.http.server.routing import Call, Router
from aspen.http.server.sse import ServerSentEvent, event_stream, resume_point
from aspen.kv import responses
from aspen.kv.requests import txn_of
from aspen.kv.watches import RevisionChanges, Watch, WatchHub
from aspen.operations import OCTETS, kv, kv_types
from aspen.operations.kv import Cursor
from aspen.state.commands import Rejected
from aspen.state.kv import commands
from aspen.state.kv.leases import KvLease, LmdbLeases
from aspen.state.kv.reader import LmdbKv
from aspen.state.ports import Consistency, Proposer, propose_kv, require_data

REVISION: Final = "Aspen-Revision"


@dataclass
class KvRoutes:
    proposer: Proposer
    reader: LmdbKv
    leases: LmdbLeases
    hub: WatchHub
    wall_ms: Callable[[], int]
    """This node's clock, for estimates only."""

    def add_routes(self, router: Router) -> None:
        router.add({kv.GET: self.get, kv.PUT: self.put, kv.INCREMENT: self.increment, kv.DELETE: self.delete})
        router.add({kv.SCAN: self.scan, kv.BATCH: self.change_several, kv.DELETE_RANGE: self.delete_range})
        router.add({kv.TXN: self.txn, kv.WATCH: self.watch})
        router.add({kv.LEASES: self.list_leases, kv.GRANT: self.grant_lease, kv.LEASE: self.get_lease})
        router.add({kv.KEEP_ALIVE: self.keep_lease_alive, kv.KEEP_SEVERAL_ALIVE: self.keep_leases_alive})
        router.add({kv.REVOKE: self.revoke_lease})

    # --- one key ------------------------------------------------------------------------------

    async def get(self, call: Call, key: bytes) -> web.StreamResponse:
        headers = await self._fresh(call)
        entry, at = self.reader.look(key, call.query.get("revision"))
        headers[REVISION] = str(at)
        headers["Vary"] = "Accept"
        if entry is None:
            raise HttpError(404, "not_found", "there is no such key", headers=headers)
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
        lease, ttl_ms = query.get("lease", 0), query.get("ttl_ms", 0)
        if "if_value" not in query and "if_mod_revision" not in query:
            return await self._answer(call, commands.KvSet(((key, value),), lease, ttl_ms))
        if ttl_ms:
            raise bad_query("a condition can't be combined with ttl_ms: grant a lease first, and use lease=")
        return await self._compared(call, commands.compare_and_swap(_expected(key, query), value, lease))

    async def increment(self, call: Call, key: bytes, body: kv_types.IncrementBody) -> web.StreamResponse:
        return await self._answer(call, commands.KvIncrement(key, body.delta))

    async def delete(self, call: Call, key: bytes) -> web.StreamResponse:
        if call.query:
            return await self._compared(call, commands.compare_and_delete(_expected(key, call.query)))
        return await self._answer(call, commands.KvDelete((key,)))

    async def _compared(self, call: Call, command: commands.KvTxn) -> web.StreamResponse:
        result, headers = await self._write(call, command)
        if result.succeeded:
            return json_response(responses.fields_of(result, call.route.answer_type), headers=headers)
        current = result.outcomes[0].entry
        reason = "the key is not as expected"
        return problem(409, "compare_failed", reason, headers, revision=result.revision, current=current)

    # --- several ------------------------------------------------------------------------------

    async def change_several(self, call: Call, body: kv_types.BatchBody) -> web.StreamResponse:
        pairs = tuple((pair.key, pair.value) for pair in body.pairs)
        call.caller.need_keys([*(key for key, _ in pairs), *body.deletes], write=True)
        command: commands.KvPlainCommand
        if not body.deletes:
            command = commands.KvSet(pairs, body.lease, body.ttl_ms)
        elif body.ttl_ms:
            raise HttpError(400, "invalid_request", "deletes don't go with a ttl_ms")
        elif not pairs:
            command = commands.KvDelete(tuple(body.deletes))
        else:
            command = commands.batch(pairs, body.deletes, body.lease)
        return await self._answer(call, command)

    async def delete_range(self, call: Call) -> web.StreamResponse:
        if not call.query:
            raise bad_query("say which keys: prefix, or start and end (an empty prefix is all keys)")
        range_ = range_of(call.query)
        return await self._answer(call, commands.KvDeleteRange(range_.start, range_.end))

    async def txn(self, call: Call, body: kv_types.TxnBody) -> web.StreamResponse:
        ops = (*body.success, *body.failure)
        call.caller.need_keys([op.key for op in ops if op.op != "get"], write=True)
        call.caller.need_keys([each.key for each in body.compare] + [op.key for op in ops], write=False)
        result, headers = await self._write(call, txn_of(body))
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

    async def scan(self, call: Call) -> web.StreamResponse:
        query = call.query
        cursor, range_ = cursor_of(query), range_of(query)
        if cursor is None:
            keys_only, count_only = query.get("keys_only", False), query.get("count_only", False)
            revision = query.get("revision")
        else:
            keys_only, count_only, revision = cursor.keys_only, cursor.count_only, cursor.revision
        most = limits.KV_COUNT_MAX if count_only else limits.KV_SCAN_MAX
        usual = limits.KV_COUNT_MAX if count_only else limits.KV_SCAN_DEFAULT
        limit = read_number("limit", 1, most, query["limit"]) if "limit" in query else usual
        headers = await self._fresh(call, 0 if cursor is None else cursor.revision)
        without_values = keys_only or count_only
        encoded: list[bytes] = []
        count = 0
        max_bytes = limits.KV_COUNT_MAX * limits.KV_KEY_BYTES if count_only else limits.KV_SCAN_BYTES
        for part in self.reader.slices(range_, limit, max_bytes, revision, keys_only=without_values):
            count += len(part.entries)
            if part.entries and not count_only:
                shown = list(map(responses.without_value, part.entries)) if without_values else part.entries
                encoded.append(msgspec.json.encode(shown)[1:-1])
            if part.rest is not None and count < limit:
                await asyncio.sleep(0)  # serves other requests before the next slice
        rest, at = part.rest, part.revision
        headers[REVISION] = str(at)
        headers["Content-Type"] = "application/json"
        following = None
        if rest is not None:
            following = cursor_text(Cursor(at, rest.start, rest.end, rest.descending, keys_only, count_only))
        tail: dict[str, Any] = {"more": rest is not None, "revision": at, "cursor": following}
        if count_only:
            return web.Response(body=msgspec.json.encode({"count": count, **tail}), headers=headers)
        body = b'{"entries":[' + b",".join(encoded) + b"]," + msgspec.json.encode(tail)[1:]
        return web.Response(body=body, headers=headers)

    # --- watches ------------------------------------------------------------------------------

    async def watch(self, call: Call) -> web.StreamResponse:
        """Every change of the keys in the range, from a revision on (`from`, included) or from now on."""
        query = call.query
        range_, keys_only = range_of(query), query.get("keys_only", False)
        if "key" in query:
            commands.validate_key(query["key"])
        start = resume_point(call.request, query.get("from"))
        if start is None or "consistency" in query or "min_revision" in query:
            await self._fresh(call)
        elif start - 1 > self.reader.revision():
            # The client has seen later changes than this replica has, or ones that a restore has lost.
            await self._fresh(call, start - 1)
        else:
            require_data(self.proposer)
        with self.hub.watch(range_, None if start is None else max(start - 1, 0)) as watch:
            first = self.hub.since(watch)  # raises before the answer begins
            events = self._events(watch, first, keys_only=keys_only)
            return await event_stream(call.request, events, progress=lambda: self._progress(watch))

    async def _events(
        self, watch: Watch, first: list[RevisionChanges], *, keys_only: bool
    ) -> AsyncGenerator[Sequence[ServerSentEvent], None]:
        yield [changes.event(keys_only=keys_only) for changes in first] or (self._progress(watch),)
        while True:
            yield [changes.event(keys_only=keys_only) for changes in await watch.next()]

    def _progress(self, watch: Watch) -> ServerSentEvent:
        last_contact_ms = self.proposer.freshness().last_contact_ms
        data = {"revision": watch.position, "last_contact_ms": last_contact_ms}
        return ServerSentEvent(data, watch.position, "progress")

    # --- leases -------------------------------------------------------------------------------

    async def grant_lease(self, call: Call, body: kv_types.LeaseBody) -> web.StreamResponse:
        return await self._answer(call, commands.LeaseGrant(body.ttl_ms))

    async def keep_lease_alive(self, call: Call, number: int) -> web.StreamResponse:
        await read_body(call.request, limits.HTTP_CONTROL_BYTES)
        return await self._answer(call, commands.LeaseKeepAlive((number,)))

    async def keep_leases_alive(self, call: Call, body: kv_types.LeasesBody) -> web.StreamResponse:
        return await self._answer(call, commands.LeaseKeepAlive(tuple(body.leases)))

    async def revoke_lease(self, call: Call, number: int) -> web.StreamResponse:
        await self._need_attached(call, number, write=True)
        return await self._answer(call, commands.LeaseRevoke(number))

    async def get_lease(self, call: Call, number: int) -> dict[str, Any]:
        await self._fresh(call)
        await self._need_attached(call, number, write=False)
        lease = self.leases.get(number)
        if lease is None:
            raise KeyValueStoreError.LeaseNotFound(f"there is no lease {number}")
        attached = self.leases.keys(number, limits.KV_SCAN_DEFAULT)
        return {**self._lease_shown(lease), "attached": attached}

    async def list_leases(self, call: Call) -> dict[str, Any]:
        await self._fresh(call)
        limit = call.query["limit"]
        found = self.leases.after(call.query["after"], limit + 1)
        return {"leases": list(map(self._lease_shown, found[:limit])), "more": len(found) > limit}

    async def _need_attached(self, call: Call, number: int, *, write: bool) -> None:
        """Check the keys of a lease: revoking it deletes them."""
        if call.caller.is_limited:
            await self.proposer.barrier(Consistency.CONSISTENT)
            call.caller.need_keys(self.leases.keys(number, limits.KV_COUNT_MAX), write=write)

    def _lease_shown(self, lease: KvLease) -> dict[str, Any]:
        # Clocks may differ: the leader alone, by another clock, decides when a lease has ended.
        left_ms = lease.renewed_at_ms + lease.ttl_ms - self.wall_ms()
        remaining_ms = 0 if lease.ending else min(max(left_ms, 0), lease.ttl_ms)
        info = kv_types.LeaseInfo(lease.lease, lease.ttl_ms, remaining_ms, lease.keys)
        return responses.fields_of(info, responses.LEASE_SHOWN)

    # --- the replicated state -----------------------------------------------------------------

    async def _write(self, call: Call, command: commands.KvPlainCommand) -> tuple[Any, dict[str, str]]:
        """The command's result and the headers of the answer. With an `Idempotency-Key`, the command is
        applied once. Raises a kind of `KeyValueStoreError` or of `ProposalError`, or `HttpError`."""
        once = call.request.headers.get(kv.ONCE.name)
        request_id = None if once is None else once.encode("utf-8", "surrogateescape")
        result, replayed = await propose_kv(self.proposer, command, request_id)
        if isinstance(result, Rejected):
            raise HttpError(400, "rejected", result.reason)
        headers = {REVISION: str(result.revision)}
        if replayed:
            headers["Aspen-Replayed"] = "true"
        return result, headers

    async def _answer(self, call: Call, command: commands.KvPlainCommand) -> web.StreamResponse:
        """Write, and answer with the fields that the operation declares."""
        result, headers = await self._write(call, command)
        return json_response(responses.fields_of(result, call.route.answer_type), headers=headers)

    async def _fresh(self, call: Call, revision: int = 0) -> dict[str, str]:
        """Wait until the local replica is as fresh as asked; the headers that say how fresh it is.

        It must have `min_revision`, and the `revision` at which a cursor continues. After a barrier it has
        them or they don't exist; a stale read waits a moment for them. Raises a kind of `ProposalError`, or
        `KeyValueStoreError.FutureRevision`.
        """
        await call.fresh(self.proposer)
        at_least = max(call.query.get("min_revision", 0), revision)
        if at_least:
            stale = call.query.get("consistency") == Consistency.STALE
            try:
                async with asyncio.timeout(limits.KV_MIN_REVISION_MS / 1_000 if stale else 0):
                    await self.hub.beyond(at_least - 1)
            except TimeoutError:
                raise KeyValueStoreError.FutureRevision(f"revision {at_least} is not known here") from None
            call.headers |= freshness_headers(self.proposer)
        return call.headers


def _expected(key: bytes, query: Query) -> commands.Compare:
    return commands.is_as_expected(
        key, value=query.get("if_value"), mod_revision=query.get("if_mod_revision")
    )
