"""Authored zones over HTTP: `/v1/zones`, and below each zone its records, import and export.

::

    GET    /v1/zones                   list; `for` a name, `after` a zone
    POST   /v1/zones                   create
    GET    /v1/zones/{zone}            show
    PATCH  /v1/zones/{zone}            change settings
    DELETE /v1/zones/{zone}
    GET    /v1/zones/{zone}/records    list; of a `name` and `type`, `after` a name
    POST   /v1/zones/{zone}/records    set, add, delete: a batch, all or none
    GET    /v1/zones/{zone}/import     imports under way
    POST   /v1/zones/{zone}/import     a master file (RFC 1035 §5), or a transfer `from` another server
    POST   /v1/zones/{zone}/primaries  follow other servers
    DELETE /v1/zones/{zone}/primaries  stop following them
    POST   /v1/zones/{zone}/catalog    create the zone that lists all others
    GET    /v1/zones/{zone}/export     a master file
    GET    /v1/zones/{zone}/check      what is wrong with it
    GET    /v1/zones/{zone}/dnssec     how its signing stands
    POST   /v1/zones/{zone}/dnssec     sign it, exchange its key
    DELETE /v1/zones/{zone}/dnssec     stop signing it
    GET    /v1/zones/{zone}/dnssec/keys    its keys
    POST   /v1/zones/{zone}/dnssec/keys    have keys from elsewhere sign it

Reads wait for the consistency they ask for (by default linearizable), then look at the local replica.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from itertools import chain, islice
from typing import Final, TypeVar

import structlog
from aiohttp import web

from aspen import limits
from aspen.dns.answer.zone_check import Level, ZoneFinding, check_signatures, check_zone
from aspen.dns.dnssec.keys import Role, StoredKey
from aspen.dns.primary.aliases import TYPE as ALIAS
from aspen.dns.primary.aliases import Alias, Aliases
from aspen.dns.primary.authoring import ZoneAuthor
from aspen.dns.primary.catalog import create_catalog
from aspen.dns.primary.importing import ImportResult
from aspen.dns.primary.proposing import check_editable
from aspen.dns.primary.security import ZoneSecurity
from aspen.dns.secondary.following import FollowedZones
from aspen.dns.secondary.transfer_client import TransferClient, parse_primary
from aspen.dns.wire.name import label_offsets, name_to_text
from aspen.dns.zones.authored_text import NewZone, RecordChange, apex_from_text, owner_from_text, read_type
from aspen.dns.zones.import_review import Remark
from aspen.dns.zones.master_file import write_master_file
from aspen.dns.zones.tsig_keys import TsigKeys
from aspen.dns.zones.zone import CNAME, ZoneReader, ZoneSettings
from aspen.errors import HttpError, InputError, ZoneError
from aspen.http.rights import ALL_ZONES, zone_resource
from aspen.http.server.admin_access import access_of, need
from aspen.http.server.errors import json_response
from aspen.http.server.request import (
    body_pieces,
    flag_of,
    fresh_headers,
    freshness_headers,
    number_of,
    query_of,
    read_json,
    unquote,
)
from aspen.http.server.routing import Request, Router
from aspen.http.server.service import exchange_of
from aspen.http.zones import types
from aspen.http.zones.types import (
    MASTER_FILE,
    PATH,
    FollowView,
    RecordList,
    ZoneChanged,
    ZoneChecked,
    ZoneList,
    ZoneView,
)
from aspen.state.ports import Consistency, Proposer
from aspen.state.zones.commands import ZoneResult
from aspen.state.zones.reader import FollowedZone, LmdbZone, LmdbZones, ZoneSummary
from aspen.state.zones.tables import ZoneNumbers
from aspen.tasks import Pace

log = structlog.get_logger("aspen.http")

T = TypeVar("T")

_READ: Final = frozenset({"consistency"})

SubHandler = Callable[[Request, bytes], Awaitable[web.StreamResponse]]


class ZoneRoutes:
    """The handlers, over a way to write, and the zones and TSIG keys of the local replica."""

    def __init__(
        self,
        proposer: Proposer,
        zones: LmdbZones,
        keys: TsigKeys,
        transfers: TransferClient,
        security: ZoneSecurity,
        aliases: Aliases | None = None,
    ) -> None:
        self._changes = security.changes
        self._proposer = proposer
        self._zones = zones
        self._keys = keys
        self._transfers = transfers
        self._aliases = aliases
        self._author = ZoneAuthor(security.changes)
        self._followed = FollowedZones(proposer, zones, transfers)
        self._below: dict[tuple[str, str], SubHandler] = {
            ("", "GET"): self.show,
            ("", "PATCH"): self.configure,
            ("", "DELETE"): self.delete,
            ("records", "GET"): self.records,
            ("records", "POST"): self.change,
            ("import", "GET"): self.imports,
            ("import", "POST"): self.bring_in,
            ("primaries", "POST"): self.follow,
            ("primaries", "DELETE"): self.unfollow,
            ("catalog", "POST"): self.create_catalog,
            ("export", "GET"): self.export,
            ("check", "GET"): self.check,
            ("dnssec", "GET"): partial(self.dnssec, security),
            ("dnssec", "POST"): partial(self.secure, security),
            ("dnssec", "DELETE"): partial(self.unsecure, security),
            ("dnssec/keys", "GET"): partial(self.signing_keys, security),
            ("dnssec/keys", "POST"): partial(self.import_keys, security),
        }

    def add_routes(self, router: Router) -> None:
        collection = {"GET": self.list_zones, "POST": self.create}
        router.add(PATH, collection, operations={"GET": types.LIST, "POST": types.CREATE})
        router.add(PATH + "/", dict.fromkeys(("GET", "POST", "PATCH", "DELETE"), self.one_zone))
        zone = PATH + "/{zone}"
        router.describe(
            zone, {"GET": types.SHOW, "PATCH": types.CONFIGURE, "DELETE": types.DELETE}, types.ZONE
        )
        router.describe(zone + "/records", {"GET": types.RECORDS, "POST": types.CHANGE}, types.ZONE)
        router.describe(zone + "/import", {"GET": types.IMPORTS, "POST": types.IMPORT}, types.ZONE)
        following = {"POST": types.FOLLOW, "DELETE": types.UNFOLLOW}
        router.describe(zone + "/primaries", following, types.ZONE)
        router.describe(zone + "/catalog", {"POST": types.CATALOG}, types.ZONE)
        router.describe(zone + "/export", {"GET": types.EXPORT}, types.ZONE)
        router.describe(zone + "/check", {"GET": types.CHECK}, types.ZONE)
        signing = {"GET": types.DNSSEC, "POST": types.SECURE, "DELETE": types.UNSECURE}
        router.describe(zone + "/dnssec", signing, types.ZONE)
        keys = {"GET": types.SIGNING_KEYS, "POST": types.IMPORT_KEYS}
        router.describe(zone + "/dnssec/keys", keys, types.ZONE)

    async def one_zone(self, request: Request, rest: str) -> web.StreamResponse:
        """Whatever is asked of one zone."""
        raw_name, _, part = rest.partition("/")
        method = "GET" if request.method == "HEAD" else request.method
        handler = self._below.get((part, method))
        if handler is None:
            methods = [known for sub, known in self._below if sub == part]
            if not methods:
                raise HttpError(404, "not_found", "there is nothing at this path")
            allow = ", ".join([*methods, "HEAD"] if "GET" in methods else methods)
            raise HttpError(
                405, "method_not_allowed", f"{method} is not for this path", headers={"Allow": allow}
            )
        apex = apex_from_text(_text(unquote(raw_name)))
        if method != "GET" and apex == self._zones.catalog(existing=False):
            need(
                request, ALL_ZONES, write=True
            )  # its settings and records reach all zones and their secondaries
        return await handler(request, apex)

    # --- zones --------------------------------------------------------------------------------

    async def list_zones(self, request: Request, _rest: str) -> web.StreamResponse:
        query = query_of(request, frozenset({"after", "for", "limit", "consistency"}))
        limit = number_of(query, "limit", limits.ZONE_PAGE, 1) or limits.ZONE_PAGE
        after = apex_from_text(_text(query["after"])) if "after" in query else None
        headers = await fresh_headers(self._proposer, query)
        if "for" in query:
            name = apex_from_text(_text(query["for"]))
            above = (self._zones.get(name[offset:]) for offset in label_offsets(name))  # disabled ones, too
            zone = next(filter(None, above), None)
            if zone is not None:
                need(request, zone_resource(zone.apex), write=False)
            found = [] if zone is None else [self._view(zone)]
            return json_response(ZoneList(tuple(found), False), headers=headers)
        signed, views, pace = {*self._zones.signed(), *self._zones.presigned()}, list[ZoneView](), Pace()
        more = True
        while more and len(views) < limit:
            with pace:
                count = min(limit - len(views), limits.ZONE_SLICE)
                summaries = self._zones.summaries(after, count + 1)
                more = len(summaries) > count
                for each in summaries[:count]:
                    after, is_signed = each.apex, each.apex in signed
                    views.append(
                        _view(after, each, each.settings, self._keys, each.followed, signed=is_signed)
                    )
            await pace.rest()
        return json_response(ZoneList(tuple(views), more), headers=headers)

    async def create(self, request: Request, _rest: str) -> web.StreamResponse:
        new = await read_json(request, NewZone)
        await self._author.create(new)
        return self._shown(apex_from_text(new.name), status=201)

    async def show(self, request: Request, apex: bytes) -> web.StreamResponse:
        headers = await fresh_headers(self._proposer, query_of(request, _READ))
        return json_response(self._view(self._zones.existing(apex)), headers=headers)

    async def configure(self, request: Request, apex: bytes) -> web.StreamResponse:
        change = await read_json(request, types.SettingsChange)
        if "notify" in change.settings:  # the node sends to any address, and signs with any key
            need(request, ALL_ZONES, write=True)
        await self._author.configure(apex, change.settings)
        return self._shown(apex)

    async def delete(self, request: Request, apex: bytes) -> web.StreamResponse:
        query_of(request)
        deleted = await self._author.delete(apex)
        if self._aliases is not None:
            await self._aliases.forget(apex)
        return _changed(apex, deleted)

    # --- records ------------------------------------------------------------------------------

    async def records(self, request: Request, apex: bytes) -> web.StreamResponse:
        query = query_of(request, frozenset({"name", "type", "after", "limit", "consistency"}))
        limit = number_of(query, "limit", limits.ZONE_PAGE, 1) or limits.ZONE_PAGE
        only_aliases = query.get("type", b"").upper() == ALIAS.encode()
        rrtype = read_type(_text(query["type"])) if "type" in query and not only_aliases else None
        name = _owner(query["name"], apex) if "name" in query else None
        after = _owner(query["after"], apex) if "after" in query else None
        headers = await fresh_headers(self._proposer, query)
        zone = self._zones.existing(apex)
        found: list[types.RecordSetView] = []
        more = False
        if self._aliases is not None and after is None and rrtype is None:
            found += [
                types.RecordSetView(name_to_text(alias.owner), ALIAS, alias.ttl, (alias.target,))
                for alias in self._aliases.within(apex)
                if name in (None, alias.owner)
            ]
        if only_aliases:
            pass
        elif name is not None:
            found += types.record_sets(name, zone.node(name) or {}, rrtype)
        else:
            names = records = size = 0
            pace, nodes = Pace(), zone.walk(after)
            while True:
                with pace:
                    item = next(nodes, None)
                    if item is None:
                        break
                    more = names == limit or records > limits.ZONE_PAGE_RECORDS or size > limits.KV_SCAN_BYTES
                    if more:
                        break
                    owner, node = item
                    names += 1
                    for _, rdatas in node.values():
                        records += len(rdatas)
                        size += sum(map(len, rdatas))
                    found += types.record_sets(owner, node, rrtype)
                await pace.rest()
        return json_response(RecordList(name_to_text(apex), zone.serial, tuple(found), more), headers=headers)

    async def change(self, request: Request, apex: bytes) -> web.StreamResponse:
        changes = (await read_json(request, types.RecordChanges)).changes
        aliases = [change for change in changes if (change.type or "").upper() == ALIAS]
        if self._aliases is None or not aliases:
            done, gone = await self._author.change(apex, changes), 0
            replaced = [
                owner_from_text(each.name, apex)
                for each in changes
                if each.type is None or (each.type.upper() == "CNAME" and each.op != "delete")
            ]
            if self._aliases is not None and replaced:
                gone = await self._aliases.forget(apex, replaced)
            return json_response(ZoneChanged(name_to_text(apex), done.serial, done.changed + gone))
        if len(changes) > 1:
            raise InputError("ALIAS can't be changed together with other records")
        await self._proposer.barrier(Consistency.CONSISTENT)
        zone = self._zones.existing(apex)
        check_editable(zone)
        if changes[0].op != "delete" and CNAME in (zone.node(owner_from_text(changes[0].name, apex)) or ()):
            raise ZoneError.RuleBroken("there is a CNAME at this name: delete it first", rule="cname-alone")
        del zone  # a reader is not to be kept
        changed = int(await self._aliases.change(apex, changes[0]))
        if changed and changes[0].op == "delete":
            left = [RecordChange("delete", changes[0].name, rrtype) for rrtype in ("A", "AAAA")]
            await self._author.change(apex, left)
        return json_response(ZoneChanged(name_to_text(apex), self._zones.existing(apex).serial, changed))

    # --- whole zones --------------------------------------------------------------------------

    async def imports(self, request: Request, apex: bytes) -> web.StreamResponse:
        """How far imports have come that are under way, on whichever node; and transfers to this node."""
        query_of(request)
        found = [types.ImportProgress(each.records, each.next_sequence) for each in self._zones.imports(apex)]
        found += [types.ImportProgress(records) for records in self._transfers.arriving(apex)]
        headers = {**freshness_headers(self._proposer), "Cache-Control": "no-store"}
        return json_response(types.ImportList(tuple(found)), headers=headers)

    async def bring_in(self, request: Request, apex: bytes) -> web.StreamResponse:
        query = query_of(request, frozenset({"replace", "drop_dnssec", "presigned", "from"}))
        replace = flag_of(query, "replace", True)
        drop_dnssec, presigned = flag_of(query, "drop_dnssec"), flag_of(query, "presigned")
        if drop_dnssec and presigned:
            raise HttpError(400, "bad_query", "drop_dnssec and presigned exclude each other")
        if "from" in query:
            primary = parse_primary(_text(query["from"]))
            async with self._transfers.transfer(apex, primary) as transfer:
                done = await self._author.transfer(
                    apex, transfer.batches(), replace=replace, drop_dnssec=drop_dnssec, presigned=presigned
                )
            return _imported(apex, done)
        aliases = None if self._aliases is None else list[RecordChange]()
        pieces = body_pieces(request, limits.ZONE_IMPORT_BYTES, limits.ZONE_IMPORT_PIECE_MS)
        try:
            done = await self._author.bring_in(
                apex,
                pieces,
                replace=replace,
                drop_dnssec=drop_dnssec,
                presigned=presigned,
                aliases=aliases,
            )
        except ZoneError:
            async for _ in pieces:  # or a client that is still sending never reads why
                pass
            raise
        if self._aliases is None:
            return _imported(apex, done)
        zone, before = self._zones.existing(apex), self._aliases.within(apex)
        replaced = [each.owner for each in before if CNAME in (zone.node(each.owner) or ())]
        del zone
        await self._aliases.forget(apex, replaced)
        return _imported(apex, done, await self._aliases.replace(apex, aliases or ()))

    async def follow(self, request: Request, apex: bytes) -> web.StreamResponse:
        wanted = await read_json(request, types.Primaries)
        await self._followed.follow(apex, wanted.primaries, replace=wanted.replace)
        return self._shown(apex)

    async def unfollow(self, request: Request, apex: bytes) -> web.StreamResponse:
        query_of(request)
        await self._followed.unfollow(apex)
        return self._shown(apex)

    async def create_catalog(self, request: Request, apex: bytes) -> web.StreamResponse:
        wanted = await read_json(request, types.SettingsChange, empty=b'{"settings": {}}')
        await create_catalog(self._changes, name_to_text(apex), wanted.settings)
        return self._shown(apex, status=201)

    async def export(self, request: Request, apex: bytes) -> web.StreamResponse:
        headers = await fresh_headers(self._proposer, query_of(request, _READ))
        zone = self._zones.existing(apex)
        headers |= {"Content-Type": f"{MASTER_FILE}; charset=us-ascii", "Aspen-Zone-Serial": str(zone.serial)}
        response = web.StreamResponse(headers=headers)
        await response.prepare(request)
        if request.method != "HEAD":
            try:
                aliases = [] if self._aliases is None else self._aliases.within(apex)
                await _write(response, zone, aliases)
            except Exception as error:  # the client takes nothing more, or the store's trouble
                # Half a zone must not look like a whole one: the answer never gets its end.
                log.warning("an export was cut off", zone=name_to_text(apex), error=repr(error))
                exchange_of(request).abort()
                return response
        await response.write_eof()
        return response

    async def check(self, request: Request, apex: bytes) -> web.StreamResponse:
        query = query_of(request, _READ | {"name", "signatures"})
        name = _owner(query["name"], apex) if "name" in query else None
        signatures = flag_of(query, "signatures", True)
        headers = await fresh_headers(self._proposer, query)
        others = () if self._aliases is None else self._aliases.findings(apex, name)
        found = await checked(self._zones.existing(apex), name, others, signatures=signatures)
        return json_response(found, headers=headers)

    # --- signing ------------------------------------------------------------------------------

    async def dnssec(self, security: ZoneSecurity, request: Request, apex: bytes) -> web.StreamResponse:
        headers = await fresh_headers(self._proposer, query_of(request, _READ))
        return json_response(await security.status(apex), headers=headers)

    async def secure(self, security: ZoneSecurity, request: Request, apex: bytes) -> web.StreamResponse:
        wanted = await read_json(request, types.SigningStep)
        if wanted.step == "rollover":
            return json_response(await security.roll_over(apex, Role[wanted.role.upper()]))
        if wanted.step == "ds-seen":
            return json_response(await security.ds_seen(apex))
        if wanted.step == "key-seen":
            return json_response(await security.key_seen(apex))
        return json_response(await security.secure(apex, wanted.policy))

    async def unsecure(self, security: ZoneSecurity, request: Request, apex: bytes) -> web.StreamResponse:
        force = flag_of(query_of(request, frozenset({"force"})), "force")
        return json_response(await security.unsecure(apex, force=force))

    async def signing_keys(self, security: ZoneSecurity, request: Request, apex: bytes) -> web.StreamResponse:
        query = query_of(request, _READ | {"private"})
        private = flag_of(query, "private")
        if private and access_of(request) is not None:
            raise HttpError(403, "no_right", "a token with limited rights may not read private keys")
        headers = await fresh_headers(self._proposer, query)
        return json_response(types.KeyList(security.list_keys(apex, private=private)), headers=headers)

    async def import_keys(self, security: ZoneSecurity, request: Request, apex: bytes) -> web.StreamResponse:
        given = (await read_json(request, types.KeyImport)).keys
        keys = [StoredKey(key.private_key, key.algorithm, Role[key.role.upper()]) for key in given]
        return json_response(types.KeyList(await security.import_keys(apex, keys)))

    # --- the state ----------------------------------------------------------------------------

    def _shown(self, apex: bytes, status: int = 200) -> web.StreamResponse:
        headers = {**freshness_headers(self._proposer), "Cache-Control": "no-store"}
        return json_response(self._view(self._zones.existing(apex)), status=status, headers=headers)

    def _view(self, zone: LmdbZone) -> ZoneView:
        signed = zone.signed is not None
        return _view(zone.apex, zone.numbers(), zone.settings, self._keys, zone.followed, signed=signed)


async def _write(response: web.StreamResponse, zone: LmdbZone, aliases: Iterable[Alias] = ()) -> None:
    written = ((alias.owner, alias.ttl, alias.target) for alias in aliases)
    lines = write_master_file(zone.apex, zone.walk(), written)
    pace = Pace()
    while True:
        with pace:
            text = "".join(islice(lines, limits.ZONE_EXPORT_LINES)).encode("ascii")
        if not text:
            return
        await response.write(text)
        await pace.rest()


def _view(
    apex: bytes,
    numbers: ZoneNumbers | ZoneSummary,
    settings: ZoneSettings,
    keys: TsigKeys,
    followed: FollowedZone | None,
    *,
    signed: bool,
) -> ZoneView:
    return ZoneView(
        name_to_text(apex),
        numbers.serial,
        numbers.records,
        numbers.changed_at_ms,
        settings,
        keys.missing(settings),
        signed,
        None if followed is None else _follows(followed),
    )


def _follows(zone: FollowedZone) -> FollowView:
    state = zone.state
    return FollowView(zone.primaries, state.refreshed_at_ms, zone.expired, state.error, state.failed_at_ms)


def _imported(apex: bytes, done: ImportResult, further: Iterable[str] = ()) -> web.StreamResponse:
    warnings = (*done.warnings, *(Remark(0, reason) for reason in further))
    return json_response(types.ZoneImported(name_to_text(apex), done.serial, done.changed, warnings))


def _changed(apex: bytes, result: ZoneResult) -> web.StreamResponse:
    return json_response(ZoneChanged(name_to_text(apex), result.serial, result.changed))


def _owner(given: bytes, apex: bytes) -> bytes:
    try:
        return owner_from_text(_text(given), apex)
    except InputError as error:
        raise ZoneError.RuleBroken(str(error), rule="name") from None


def _text(given: bytes) -> str:
    return given.decode("utf-8", "replace")


async def checked(
    zone: ZoneReader,
    name: bytes | None = None,
    others: Iterable[ZoneFinding] = (),
    *,
    signatures: bool = True,
) -> ZoneChecked:
    """The findings of a zone, or of one name in it, and `others`. Raises `HttpError` if it takes too long."""
    try:
        async with asyncio.timeout(limits.ZONE_CHECK_MS / 1_000):
            return await _checked(zone, name, others, signatures=signatures and name is None)
    except TimeoutError:
        reason = f"the zone wasn't looked through within {limits.ZONE_CHECK_MS // 1_000} seconds"
        raise HttpError(503, "timeout", reason) from None


async def _checked(
    zone: ZoneReader, name: bytes | None, others: Iterable[ZoneFinding], *, signatures: bool
) -> ZoneChecked:
    found: Counter[Level] = Counter()
    told: dict[Level, list[ZoneFinding]] = {"problem": [], "warning": []}
    findings, pace = chain(check_zone(zone, name), others), Pace()
    if signatures and isinstance(zone, LmdbZone) and zone.signatures_id:
        renewed = zone.presigned is None
        findings = chain(findings, check_signatures(zone, int(time.time()), renewed=renewed))
    while True:
        with pace:
            step = list(islice(findings, limits.ZONE_CHECK_NAMES))
        if not step:
            break
        for finding in filter(None, step):
            found[finding.level] += 1
            if len(told[finding.level]) < limits.ZONE_CHECK_FINDINGS:
                told[finding.level].append(finding)
        await pace.rest()
    first = tuple(chain(*told.values()))[: limits.ZONE_CHECK_FINDINGS]
    return ZoneChecked(
        name_to_text(zone.apex),
        zone.serial,
        found["problem"],
        found["warning"],
        first,
        found.total() - len(first),
    )
