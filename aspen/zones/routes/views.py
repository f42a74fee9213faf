"""The `/v1/views` routes, and `/v1/query-as`, which shows what the clients of a view see."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from ipaddress import ip_address

import msgspec

from aspen.base.eventual import resolve
from aspen.base.networks import UNKNOWN_ADDRESS
from aspen.dns.answer.respond import DnsTransport
from aspen.dns.answer.views import ViewTable
from aspen.dns.text.tokens import parse_name
from aspen.dns.wire.message import FLAG_QR, FLAGS_OFFSET, OPCODE_MASK, parse_query
from aspen.dns.wire.name import HEADER_BYTES, ROOT, name_to_text
from aspen.dns.zones.views import ViewDefinition, parse_address
from aspen.errors import DnsWireError, HttpError, InputError
from aspen.http.server.forwarded import ClientAddressResolver
from aspen.http.server.request import Query, bad_query
from aspen.http.server.routing import Call, Router
from aspen.nameserver.connection_answers import MessageAnswers
from aspen.nameserver.dht_fallback import answer_with_lookups
from aspen.nameserver.doh import build_query_from_parameters, decode_dns_parameter, response_to_json
from aspen.nameserver.forward import needs_deferring
from aspen.operations import views
from aspen.operations.views import (
    LookupStep,
    MatchedView,
    QueryAnswered,
    ViewDeleted,
    ViewDetails,
    ViewInput,
    ViewList,
    ViewStored,
)
from aspen.state.idempotency.attempt import has_taken_effect
from aspen.state.ports import Proposer
from aspen.state.zones.reader import LmdbZones
from aspen.state.zones.tsig_keys import TsigKeys
from aspen.zones.edit.views import ViewAdmin
from aspen.zones.lookup.steps import describe_query
from aspen.zones.primary.handler import PrimaryHandler
from aspen.zones.review.views import ReviewedViews
from aspen.zones.routes.callers import reader_for
from aspen.zones.routes.paths import view_from_path


def _changed_view(change: ViewInput, old: ViewDefinition) -> ViewDefinition:
    return ViewDefinition(
        networks=old.networks if change.networks is None else change.networks,
        keys=old.keys if change.keys is None else change.keys,
        secondaries=old.secondaries if change.secondaries is None else change.secondaries,
    )


class ViewRoutes:
    def __init__(self, admin: ViewAdmin, proposer: Proposer, zones: LmdbZones) -> None:
        self._admin = admin
        self._reviewed = ReviewedViews(admin, proposer, zones)
        self._proposer = proposer

    def add_routes(self, router: Router) -> None:
        router.add(
            {views.VIEWS: self.show_all, views.VIEW: self.show, views.DELETE_VIEW: self.delete},
            {views.VIEW_NAME: view_from_path},
        )
        router.add(
            {views.SET_VIEW: self.replace, views.CHANGE_VIEW: self.change}, {views.VIEW_NAME: view_from_path}
        )

    async def show_all(self, call: Call) -> ViewList:
        await call.wait_for_consistency(self._proposer)
        return ViewList([self._details(name, definition) for name, definition in self._admin.all().items()])

    async def show(self, call: Call, name: str) -> ViewDetails:
        await call.wait_for_consistency(self._proposer)
        return self._details(name, self._admin.existing(name))

    async def replace(self, call: Call, name: str, body: ViewInput) -> ViewStored:
        complete = ViewInput(body.networks or (), body.keys or (), body.secondaries or ())
        return await self.change(call, name, complete)

    async def change(self, call: Call, name: str, body: ViewInput) -> ViewStored:
        change = await self._reviewed.change(name, partial(_changed_view, body), reader_for(call.caller))
        details = msgspec.structs.asdict(self._details(name, change.definition))
        return ViewStored(**details, created=change.created, warnings=change.warnings)

    async def delete(self, _call: Call, name: str) -> ViewDeleted:
        if not has_taken_effect():
            await self._admin.delete(name)
        return ViewDeleted(name)

    def _details(self, name: str, definition: ViewDefinition) -> ViewDetails:
        zones = tuple(map(name_to_text, self._admin.zones(name)))
        private_zones = tuple(map(name_to_text, self._admin.private_zones(name)))
        return ViewDetails(
            name, definition.networks, definition.keys, definition.secondaries, zones, private_zones
        )


class QueryAsRoute:
    """Answers a query with the code that serves real clients, so that ACLs and forwarding apply too."""

    def __init__(
        self,
        answers: MessageAnswers,
        primary: PrimaryHandler,
        keys: TsigKeys,
        resolvers: Callable[[], Sequence[str]],
        clients: ClientAddressResolver,
    ) -> None:
        self._answers = answers
        self._primary = primary
        self._keys = keys
        self._resolvers = resolvers
        self._clients = clients

    async def get(self, call: Call) -> QueryAnswered:
        parameters = call.query
        if "address" not in parameters and "key" not in parameters:
            raise bad_query("either address or key is required")
        query = _read_query(parameters)
        key = self._existing_key(parameters["key"]) if "key" in parameters else b""
        host = self._read_address(call) if "address" in parameters else ""
        client = ip_address(host).packed if host else UNKNOWN_ADDRESS
        table = self._answers.context.read_views()
        matches = _find_matches(table, client, key)
        message = await self._answer(query, client, (host, 0), key)
        # The metrics and the health checks name the resolvers to the same readers.
        resolvers = self._resolvers() if call.caller.may_read("cluster") else ()

        async def describe() -> list[LookupStep]:
            return describe_query(self._answers.context, query, client, key, message, resolvers)

        # The answer has already waited for the DHT.
        steps = await answer_with_lookups(describe, (host, 0), wait_ms=0)
        return QueryAnswered(matches, message, response_to_json(message), steps, host, not table.is_empty)

    def _read_address(self, call: Call) -> str:
        text = call.query["address"]
        return self._clients.from_request(call.request) if text == "self" else parse_address(text)

    async def _answer(self, query: bytes, client: bytes, peer: tuple[str, int], key: bytes) -> bytes:
        if key:
            reply = await answer_with_lookups(
                lambda: self._primary.answer_query(query, DnsTransport.TCP, client, key=key), peer
            )
            return reply.message
        message = await resolve(self._answers.answer_with_wait(query, client, peer))
        assert message is not None  # Only messages that aren't queries are ignored.
        return message

    def _existing_key(self, text: str) -> bytes:
        name = parse_name(text, ROOT).lower()
        if self._keys.get(name) is None:
            raise HttpError(404, "not_found", f"there is no TSIG key {name_to_text(name)}")
        return name


async def refuse_query_as(_call: Call) -> QueryAnswered:
    raise InputError("this node doesn't serve DNS: send the request to one that does")


def _find_matches(table: ViewTable, client: bytes, key: bytes) -> list[MatchedView]:
    by_key = [MatchedView(view, network="") for view in table.for_key(key)]
    return by_key or [MatchedView(match.view, match.network) for match in table.matches(client)]


def _read_query(parameters: Query) -> bytes:
    """Return the ordinary, unsigned query that the parameters describe. Raises `HttpError` 400."""
    if "dns" not in parameters:
        query = build_query_from_parameters(parameters)
    elif parameters.keys() & {"name", "type", "do"}:
        raise bad_query("specify either dns or name, not both")
    else:
        query = decode_dns_parameter(parameters["dns"])
    if len(query) < HEADER_BYTES or query[FLAGS_OFFSET] & (FLAG_QR | OPCODE_MASK):
        raise HttpError(400, "bad_message", "the message is not a DNS query")
    try:
        parse_query(query)
    except DnsWireError as error:
        raise HttpError(400, "bad_message", str(error)) from None
    if needs_deferring(query):
        raise HttpError(400, "bad_message", "the query must be unsigned, and not a zone transfer")
    return query
