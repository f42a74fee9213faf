"""Serves the plans of `aspen apply` (see `aspen.zones.plans`)."""

from __future__ import annotations

import asyncio
import dataclasses
from collections.abc import Sequence
from weakref import WeakValueDictionary

import msgspec
from aiohttp import web

from aspen.base import limits
from aspen.base.files import DECODE_ERRORS
from aspen.errors import HttpError
from aspen.http.grants import Grants
from aspen.http.permissions import ALL_ZONES, granted_zones
from aspen.http.server.listeners import HttpServer
from aspen.http.server.reply import Response
from aspen.http.server.routing import Call, Caller
from aspen.http.tokens import Tokens
from aspen.node.base import NodeBase, Part
from aspen.node.dns import NodeDns
from aspen.node.forward_rules import ForwardRules
from aspen.operations.plan_types import Done, PlanEvent, PlanRequest
from aspen.operations.source import JSON_LINES, PLAN
from aspen.services.checks.admin import CheckAdmin
from aspen.services.checks.routes import CheckRoutes
from aspen.services.checks.store import CheckStore
from aspen.state.key_encryption import KeyEncryptor
from aspen.state.kv.reader import LmdbKv
from aspen.state.ports import Consistency
from aspen.zones.plans.overlay import NodeFacts, PlanOverlay
from aspen.zones.plans.trial import Trial


class Plans(Part):
    def __init__(
        self, node: NodeBase, http: HttpServer, dns: NodeDns | None, rules: ForwardRules, checks: CheckAdmin
    ) -> None:
        super().__init__(node)
        self._http = http
        self._dns = dns
        self._rules = rules
        self._checks = checks
        self._lock = asyncio.Lock()
        """Only one overlay is in memory at a time."""
        self._turns: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        """Each caller uploads one plan at a time, so a slow one delays only its own."""

    def routes(self, http: HttpServer) -> None:
        http.router.add({PLAN: self._plan})

    async def _plan(self, call: Call) -> Response:
        if not (call.caller.may_read(ALL_ZONES) or granted_zones(call.caller)):
            await call.drain_upload()
            raise HttpError(403, "no_right", f"the {call.caller.author_name} may not read any zone")
        response = web.StreamResponse(headers={"Content-Type": JSON_LINES})

        async def emit(events: Sequence[PlanEvent]) -> None:
            await response.write(msgspec.json.Encoder().encode_lines(events))

        turn = self._turns.setdefault(call.caller.author_name, asyncio.Lock())
        try:
            async with asyncio.timeout(limits.PLAN_MS / 1_000), turn:
                plan = await _read_plan(call)
                async with self._lock:
                    await self.node.proposer.barrier(Consistency.CONSISTENT)
                    with self.node.store.read() as snapshot:
                        trial = Trial(self.node.store, snapshot, self._facts(call.caller), call.caller, emit)
                        self._add_admin_routes(trial.overlay)
                        requests = trial.route(plan.requests)
                        await response.prepare(call.request.for_streaming)
                        await trial.run(requests, plan)
            await emit([Done()])
        except TimeoutError:
            if not response.prepared:
                raise HttpError(503, "timeout", "other plans keep this node busy: try again") from None
        await response.write_eof()
        return response

    def _facts(self, caller: Caller) -> NodeFacts:
        """Only those who may set views and rules learn the addresses of the members and their proxies."""
        node = self.node
        served = None if self._dns is None else self._dns.context
        encryptor = KeyEncryptor(node.cluster_secrets)
        facts = NodeFacts(encryptor, node.now_s, node.origin_zones, served, node.config.dns_server)
        if not caller.may_write(ALL_ZONES):
            return facts
        return facts._replace(is_member=self._rules.is_member, intermediaries=node.intermediaries)

    def _add_admin_routes(self, overlay: PlanOverlay) -> None:
        node = self.node
        settings = overlay.settings
        is_admin_token = self._http.guard.is_admin_token
        tokens = Tokens(overlay, settings, node.now_s, None, is_admin_token)
        tokens.add_routes(overlay.router)
        Grants(overlay, settings, node.config.sso).add_routes(overlay.router)
        store = CheckStore(settings, LmdbKv(settings.store))
        checks = dataclasses.replace(self._checks, store=store, proposer=overlay, has_leader=False)
        CheckRoutes(checks, node.stall_guard).add_routes(overlay.router)


async def _read_plan(call: Call) -> PlanRequest:
    assert call.upload is not None  # for the type checker
    body = b"".join([chunk async for chunk in call.upload])
    try:
        return await asyncio.to_thread(msgspec.json.decode, body, type=PlanRequest)
    except DECODE_ERRORS as error:
        raise HttpError(400, "bad_json", f"invalid request body: {error}") from None
