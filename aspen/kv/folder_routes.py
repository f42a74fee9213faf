"""HTTP handlers of `/v1/folders`.

A token's permissions are key prefixes too, so access to the prefix itself implies access to the folder.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial

import structlog
from aiohttp import web

from aspen.errors import HttpError, KeyValueStoreError
from aspen.http.server.reply import Response
from aspen.http.server.routing import Call, Router
from aspen.kv.folders import Folders
from aspen.kv.managed_keys import ManagedKeys, require_unmanaged
from aspen.operations import folders as operations
from aspen.operations.folders import FolderChanged, FolderCopy, FolderDelete, FolderPreview
from aspen.state.kv.commands import KvTxn, KvTxnResult
from aspen.state.ports import Consistency, Proposer, propose_kv

log = structlog.get_logger("aspen.http")


@dataclass
class FolderRoutes:
    proposer: Proposer
    folders: Folders
    managed: ManagedKeys

    def add_routes(self, router: Router) -> None:
        router.add({operations.PREVIEW: self.preview, operations.EXPORT: self.export})
        router.add({operations.COPY: self.copy, operations.DELETE: self.delete})

    async def preview(self, call: Call) -> FolderPreview:
        prefix = _readable_prefix(call)
        to = call.query.get("to")
        if to is not None:
            call.caller.require_key_access([to], write=True)
        await call.wait_for_consistency(self.proposer)
        return await self.folders.preview(prefix, to)

    async def export(self, call: Call) -> Response:
        prefix = _readable_prefix(call)
        await call.wait_for_consistency(self.proposer)
        if call.query.get("consistency") != Consistency.STALE:
            await self.folders.lease_keeper.catch_up()
        batches = self.folders.export(prefix, call.query.get("revision"))
        first_lines = await anext(batches)  # Until the first write, an error can still be an HTTP status.
        exchange = call.request.exchange
        headers = {**exchange.response_headers, **call.headers, "Content-Type": operations.JSON_LINES}
        response = web.StreamResponse(headers=headers)
        try:
            await response.prepare(call.request.for_streaming)
            if call.request.method != "HEAD":
                await response.write(b"".join(first_lines))
                async for lines in batches:
                    await response.write(b"".join(lines))
        except (ConnectionError, KeyValueStoreError) as error:
            # Abort the connection, so that a partial export can't be mistaken for a complete one.
            log.warning("folder_export_aborted", reason=str(error))
            exchange.abort()
        return response

    async def copy(self, call: Call, body: FolderCopy) -> FolderChanged:
        call.caller.require_key_access([body.prefix], write=False)
        call.caller.require_key_access([body.to], write=True)
        await self.proposer.barrier(Consistency.CONSISTENT)
        return await self.folders.copy(body, partial(self._write, call))

    async def delete(self, call: Call, body: FolderDelete) -> FolderChanged:
        call.caller.require_key_access([body.prefix], write=True)
        await self.proposer.barrier(Consistency.CONSISTENT)
        return await self.folders.delete(body, partial(self._write, call))

    async def _write(self, call: Call, txn: KvTxn) -> KvTxnResult:
        require_unmanaged(call.caller, self.managed, txn)
        result, _ = await propose_kv(self.proposer, txn)
        if not isinstance(result, KvTxnResult):
            raise HttpError(400, "rejected", result.reason)
        return result


def _readable_prefix(call: Call) -> bytes:
    prefix: bytes = call.query["prefix"]
    call.caller.require_key_access([prefix], write=False)
    return prefix
