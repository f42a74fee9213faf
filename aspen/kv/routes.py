"""HTTP handlers of the key-value store: `/v1/kv`, `/v1/txn` and `/v1/leases`.

Keys in paths and query strings are percent-encoded. The body of a PUT is the raw value, and so is the
response to a GET that accepts `application/octet-stream`. All other bodies are JSON, with bytes in base64.

A read first waits for the requested consistency (linearizable by default), and then reads the local replica.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import chain
from typing import Any, Final

import msgspec

from aspen.base import limits
from aspen.base.eventual import Eventual, resolve, then
from aspen.base.limits.format import KV_BATCH_COMMANDS
from aspen.errors import HttpError, KeyValueStoreError
from aspen.http.batcher import Batcher
from aspen.http.key_ranges import encode_cursor, parse_cursor, parse_range
from aspen.http.server.errors import json_response, problem
from aspen.http.server.reply import Reply
from aspen.http.server.request import Query, bad_query, read_body, read_number
from aspen.http.server.routing import Call, Router
from aspen.http.submitter import Submitter
from aspen.kv import responses
from aspen.kv.freshness import when_fresh
from aspen.kv.lease_keeper import LeaseKeeper
from aspen.kv.managed_keys import ManagedKeys, require_unmanaged
from aspen.kv.requests import build_txn, parse_key_path, parse_lease_id
from aspen.kv.watches import WatchHub
from aspen.operations import OCTETS, kv, kv_responses, kv_types
from aspen.operations.kv import Cursor
from aspen.state.commands import Command, Rejected
from aspen.state.kv import commands
from aspen.state.kv.leases import KvLease, LmdbLeases
from aspen.state.kv.reader import KvSlice, LmdbKv
from aspen.state.kv.validation import may_share, validate_kv_command
from aspen.state.ports import Consistency, unwrap_kv

# Such writes are batched until the previous batch has been applied, but for at most this long.
_KV_ENTRY_WAIT_MS: Final = 10

REVISION_HEADER: Final = "Aspen-Revision"
_IDEMPOTENCY_KEY: Final = kv.IDEMPOTENCY_KEY.name
_EncodedSlice = tuple[KvSlice, bytes]
"""A slice of a scan, and its entries as comma-separated JSON objects."""


class KvRoutes:
    def __init__(
        self,
        proposer: Submitter,
        reader: LmdbKv,
        leases: LmdbLeases,
        lease_keeper: LeaseKeeper,
        hub: WatchHub,
        managed: ManagedKeys,
    ) -> None:
        self.proposer = proposer
        self.reader = reader
        self.leases = leases
        self.lease_keeper = lease_keeper
        self.hub = hub
        self.managed = managed
        self._batcher: Batcher[Any] = Batcher(
            proposer, _combine, max_writes=KV_BATCH_COMMANDS, entry_wait_ms=_KV_ENTRY_WAIT_MS
        )

    def add_routes(self, router: Router) -> None:
        router.add(
            {kv.GET: self.get, kv.PUT: self.put, kv.INCREMENT: self.increment, kv.DELETE: self.delete},
            {kv.KEY: parse_key_path},
        )
        router.add({kv.SCAN: self.scan, kv.BATCH: self.batch, kv.DELETE_RANGE: self.delete_range})
        router.add({kv.TXN: self.txn})
        router.add(
            {kv.LEASES: self.list_leases, kv.GRANT: self.grant_lease, kv.LEASE: self.get_lease},
            {kv.LEASE_ID: parse_lease_id},
        )
        router.add(
            {kv.KEEP_ALIVE: self.keep_lease_alive, kv.KEEP_ALIVE_BATCH: self.keep_leases_alive},
            {kv.LEASE_ID: parse_lease_id},
        )
        router.add({kv.REVOKE: self.revoke_lease}, {kv.LEASE_ID: parse_lease_id})

    # --- Single keys --------------------------------------------------------------------------

    def get(self, call: Call, key: bytes) -> Eventual[Reply]:
        fresh = when_fresh(call, self.proposer, self.hub)
        found = then(fresh, lambda _: call.read_within_budget(lambda: self._read(call, key)))
        return then(found, lambda pair: self._entry_response(call, pair[0], pair[1]))

    def _read(self, call: Call, key: bytes) -> tuple[tuple[kv_types.KvEntry | None, int], int]:
        entry, revision = self.reader.get_with_revision(key, call.query.get("revision"))
        return (entry, revision), responses.estimated_bytes(entry)

    def _entry_response(self, call: Call, entry: kv_types.KvEntry | None, revision: int) -> Reply:
        headers = call.headers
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
        return Reply(entry.value, 200, headers)

    def put(self, call: Call, key: bytes, value: bytes) -> Eventual[Reply]:
        query = call.query
        lease = query.get("lease", 0)
        ttl_ms = query.get("ttl_ms", 0)
        if "if_value" not in query and "if_mod_revision" not in query:
            return self._write_and_respond(call, commands.KvSet(((key, value),), lease, ttl_ms))
        if ttl_ms:
            raise bad_query("a condition can't be combined with ttl_ms: grant a lease first, and use lease=")
        return self._write_conditionally(
            call, commands.compare_and_swap(_build_precondition(key, query), value, lease)
        )

    def increment(self, call: Call, key: bytes, body: kv_types.IncrementBody) -> Eventual[Reply]:
        return self._write_and_respond(call, commands.KvIncrement(key, body.delta))

    def delete(self, call: Call, key: bytes) -> Eventual[Reply]:
        if call.query:  # The query parameters of this route are all preconditions.
            return self._write_conditionally(
                call, commands.compare_and_delete(_build_precondition(key, call.query))
            )
        return self._write_and_respond(call, commands.KvDelete((key,)))

    def _write_conditionally(self, call: Call, command: commands.KvTxn) -> Eventual[Reply]:
        return then(
            self._write(call, command),
            lambda result: self._conditional_response(call, _note_result(call, result)),
        )

    def _conditional_response(self, call: Call, result: commands.KvTxnResult) -> Reply:
        if result.succeeded:
            return _declared_response(call, result)
        current = result.outcomes[0].entry  # The transaction's failure branch reads the key.
        reason = "the key doesn't satisfy the condition"
        return problem(409, "compare_failed", reason, call.headers, revision=result.revision, current=current)

    # --- Batches, ranges and transactions -----------------------------------------------------

    def batch(self, call: Call, body: kv_types.BatchBody) -> Eventual[Reply]:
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
        return self._write_and_respond(call, command)

    def delete_range(self, call: Call) -> Eventual[Reply]:
        if not call.query:
            raise bad_query("specify a prefix, or start and end (an empty prefix matches all keys)")
        range_ = parse_range(call.query)
        return self._write_and_respond(call, commands.KvDeleteRange(range_.start, range_.end))

    def txn(self, call: Call, body: kv_types.TxnBody) -> Eventual[Reply]:
        ops = (*body.success, *body.failure)
        call.caller.require_key_access([op.key for op in ops if op.op != "get"], write=True)
        compared_keys = [comparison.key for comparison in body.compare]
        call.caller.require_key_access(compared_keys + [op.key for op in ops], write=False)
        written = self._write(call, build_txn(body))
        return then(written, lambda result: _txn_response(call, body, _note_result(call, result)))

    # --- Scans --------------------------------------------------------------------------------

    async def scan(self, call: Call) -> Reply:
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
        await resolve(when_fresh(call, self.proposer, self.hub, 0 if cursor is None else cursor.revision))

        without_values = keys_only or count_only
        encoded_slices: list[bytes] = []
        count = 0
        max_bytes = limits.KV_COUNT_MAX * limits.KV_KEY_BYTES if count_only else limits.KV_SCAN_BYTES
        read = partial(self.reader.slices, range_, limit, max_bytes, revision, keys_only=without_values)
        encode = partial(_encode_slice, keys_only, count_only)
        for chunk, encoded in await resolve(
            call.read_within_budget(partial(_start_scan, read, encode, limit))
        ):
            count += len(chunk.entries)
            if encoded:
                encoded_slices.append(encoded)
            if chunk.remainder is not None and count < limit:
                await asyncio.sleep(0)

        # `chunk` is now the last slice. Its remainder is the part of the range that is left for later pages.
        remaining = chunk.remainder
        headers = call.headers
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
        page = kv_responses.Page(more=remaining is not None, revision=chunk.revision, cursor=next_cursor)
        if count_only:
            page.count = count
            body = msgspec.json.encode(page)
        else:
            page.entries = ()
            body = responses.encode_with_items(page, b",".join(encoded_slices))
        return Reply(body, 200, headers)

    # --- Leases -------------------------------------------------------------------------------

    def grant_lease(self, call: Call, body: kv_types.LeaseBody) -> Eventual[Reply]:
        return self._write_and_respond(call, commands.LeaseGrant(body.ttl_ms))

    def keep_lease_alive(self, call: Call, lease_id: int) -> Eventual[Reply]:
        ignored_body = read_body(call.request, limits.HTTP_CONTROL_BYTES)
        return then(ignored_body, lambda _: self._renew_and_respond(call, (lease_id,)))

    def keep_leases_alive(self, call: Call, body: kv_types.LeasesBody) -> Eventual[Reply]:
        return self._renew_and_respond(call, tuple(body.leases))

    def _renew_and_respond(self, call: Call, lease_ids: tuple[int, ...]) -> Eventual[Reply]:
        if _IDEMPOTENCY_KEY in call.request.headers:  # Only a write can store the key and its result.
            return self._write_and_respond(call, commands.LeaseKeepAlive(lease_ids))
        require_unmanaged(call.caller, self.managed, commands.LeaseKeepAlive(lease_ids))
        renewed = self.lease_keeper.when_renewed(lease_ids)
        return then(renewed, lambda result: _declared_response(call, _note_result(call, result)))

    async def revoke_lease(self, call: Call, lease_id: int) -> Reply:
        await self._authorize_lease(call, lease_id, write=True)
        return await resolve(self._write_and_respond(call, commands.LeaseRevoke(lease_id)))

    async def get_lease(self, call: Call, lease_id: int) -> dict[str, Any]:
        await self._wait_for_lease_times(call)
        await self._authorize_lease(call, lease_id, write=False)
        lease = self.leases.get(lease_id)
        if lease is None:
            raise KeyValueStoreError.LeaseNotFound(f"there is no lease {lease_id}")
        await resolve(call.reserve_memory(min(lease.keys, limits.KV_SCAN_DEFAULT) * limits.KV_KEY_BYTES))
        attached = self.leases.keys(lease_id, limits.KV_SCAN_DEFAULT)
        return {**self._describe_lease(lease), "attached": attached}

    async def list_leases(self, call: Call) -> dict[str, Any]:
        await self._wait_for_lease_times(call)
        limit = call.query["limit"]
        leases = self.leases.after(call.query["after"], limit + 1)
        return {"leases": list(map(self._describe_lease, leases[:limit])), "more": len(leases) > limit}

    async def _wait_for_lease_times(self, call: Call) -> None:
        """Wait until the replica, and this node's renewal times, are as fresh as the request needs."""
        await resolve(when_fresh(call, self.proposer, self.hub))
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
        return _select_fields(info, kv_responses.LEASE_DETAILS)

    # --- Access to the replicated state -------------------------------------------------------

    def _write(self, call: Call, command: commands.KvPlainCommand) -> Eventual[Any]:
        """Propose a command, and return the outcome for `_note_result`.

        If the request has an `Idempotency-Key`, the command is applied at most once. Raises
        `KeyValueStoreError`, `ProposalError` or `HttpError`.
        """
        require_unmanaged(call.caller, self.managed, command)
        result_bytes = self._estimate_result_bytes(command) if isinstance(command, commands.KvTxn) else 0
        key = call.request.headers.get(_IDEMPOTENCY_KEY)
        whole = command if key is None else commands.KvOnce(key.encode("utf-8", "surrogateescape"), command)
        size_bytes = validate_kv_command(whole) + result_bytes
        is_small = size_bytes <= limits.KV_SHARED_WRITE_BYTES and _has_few_keys(command)
        if is_small and may_share(whole):
            return self._batcher.add(whole, call.trace)
        return then(call.reserve_memory(result_bytes), lambda _: self.proposer.submit(whole, call.trace))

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

    def _write_and_respond(self, call: Call, command: commands.KvPlainCommand) -> Eventual[Reply]:
        """Propose a command, and respond with the result fields that the route declares."""
        written = self._write(call, command)
        return then(written, lambda result: _declared_response(call, _note_result(call, result)))


def _start_scan(
    read: Callable[[], Iterator[KvSlice]], encode: Callable[[KvSlice], _EncodedSlice], limit: int
) -> tuple[Iterable[_EncodedSlice], int]:
    """Return the slices of a page, which are read on demand, and the memory to reserve for it."""
    slices = read()
    first = next(slices)
    is_whole_page = first.remainder is None or len(first.entries) == limit
    if not is_whole_page:
        return map(encode, chain([first], slices)), limits.RESPONSE_PAGE_BYTES
    _, encoded = encode(first)
    return [(first, encoded)], len(encoded)


def _encode_slice(keys_only: bool, count_only: bool, chunk: KvSlice) -> _EncodedSlice:
    if count_only:
        return chunk, b""
    items = list(map(responses.without_value, chunk.entries)) if keys_only else chunk.entries
    return chunk, responses.encode_items(items)


def _has_few_keys(command: commands.KvPlainCommand) -> bool:
    """An entry is applied without a pause, so a shared one must not have too much to do."""
    if isinstance(command, commands.KvSet):
        return len(command.pairs) <= limits.KV_SHARED_WRITE_KEYS
    if isinstance(command, commands.KvDelete):
        return len(command.keys) <= limits.KV_SHARED_WRITE_KEYS
    if isinstance(command, commands.KvTxn):
        return (
            max(map(len, (command.compares, command.success, command.failure))) <= limits.KV_SHARED_WRITE_KEYS
        )
    return True


def _combine(writes: list[Any]) -> Command:
    return commands.KvBatch(tuple(writes)) if len(writes) > 1 else writes[0]


def _note_result(call: Call, outcome: object) -> Any:
    """Return the plain result of a write, and set the response headers for it. Raises if it was refused."""
    result, is_replayed = unwrap_kv(outcome)
    if isinstance(result, Rejected):
        raise HttpError(400, "rejected", result.reason)
    call.headers = {REVISION_HEADER: str(result.revision)}
    if is_replayed:
        call.headers["Aspen-Replayed"] = "true"
    return result


def _declared_response(call: Call, result: object) -> Reply:
    return json_response(_select_fields(result, call.route.operation.answer), headers=call.headers)


def _select_fields(result: object, response_type: Any) -> dict[str, Any]:
    """Return the fields of `result` that a struct type declares, omitting empty optional fields."""
    names: tuple[str, ...] = response_type.__struct_fields__
    # In a struct, the required fields precede the fields that have defaults.
    required_count = len(names) - len(response_type.__struct_defaults__)
    response = {}
    for position, name in enumerate(names):
        value = getattr(result, name, None)
        if position < required_count or value:
            response[name] = value
    return response


def _txn_response(call: Call, body: kv_types.TxnBody, result: commands.KvTxnResult) -> Reply:
    branch = body.success if result.succeeded else body.failure
    results = []
    for op, outcome in zip(branch, result.outcomes, strict=True):
        if op.op == "get":
            entry = None if outcome.found is None else kv_responses.Entry(*outcome.found)
            results.append(kv_responses.OperationResult("get", entry=entry))
        else:
            results.append(kv_responses.OperationResult(op.op, changed=outcome.changed))
    answer = kv_responses.TxnAnswer(result.revision, result.succeeded, tuple(results))
    return json_response(answer, headers=call.headers)


def _build_precondition(key: bytes, query: Query) -> commands.Compare:
    return commands.build_precondition(
        key, value=query.get("if_value"), mod_revision=query.get("if_mod_revision")
    )
