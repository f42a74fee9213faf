"""The handlers of the operations below `/api`. They translate, and call what the routes below `/v1` call.

All reads are linearizable. `aspen.http.server.errors` gives errors the form of PowerDNS.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from functools import partial

from aiohttp import web

from aspen import limits
from aspen.base.tasks import Pace
from aspen.dns.text.tokens import parse_name
from aspen.dns.wire.name import ROOT, name_to_text, relative_to
from aspen.dns.zones.record_input import RecordChange, apex_from_text
from aspen.errors import HttpError, InputError, ZoneError
from aspen.http.permissions import ALL_ZONES, zone_resource
from aspen.http.server.routing import Call, Handler, Router
from aspen.operations import JSON, Operation
from aspen.state.zones.commands import Author, Way
from aspen.zones.dnssec.admin import ZoneSecurity
from aspen.zones.edit.aliases import Aliases
from aspen.zones.edit.author import ZoneAuthor
from aspen.zones.powerdns import operations as declared
from aspen.zones.powerdns import representations, requests
from aspen.zones.powerdns.requests import PowerDnsChanges, PowerDnsKey, PowerDnsZone, decoded
from aspen.zones.primary.notify import Notices
from aspen.zones.routes.defaults import ZoneDefaults
from aspen.zones.routes.routes import send_zone
from aspen.zones.routes.search import ZoneSearch, authored_sets, readable_zones
from aspen.zones.secondary.admin import FollowedZones
from aspen.zones.secondary.transfer_client import TransferClient


class PowerDnsRoutes:
    def __init__(
        self,
        security: ZoneSecurity,
        transfers: TransferClient,
        aliases: Aliases,
        defaults: ZoneDefaults,
        notify: Callable[[bytes], None],
    ) -> None:
        """`notify` sends NOTIFY to the secondaries of a zone."""
        self._proposer, self._zones = proposer, zones = security.changes.proposer, security.changes.zones
        self._security = security
        self._aliases = aliases
        self._defaults = defaults
        self._notify = notify
        self._followed = FollowedZones(proposer, zones, transfers)
        self._notices = Notices(proposer, zones)
        self.zone_search = ZoneSearch(zones, aliases)
        self._author = ZoneAuthor(security.changes)
        self._began_s = time.monotonic()

    def add_routes(self, router: Router) -> None:
        handlers: dict[Operation, Handler] = {
            declared.VERSIONS: partial(_constant, [{"url": "/api/v1", "version": 1}]),
            declared.SERVERS: partial(_constant, [representations.SERVER]),
            declared.SERVER: partial(_constant, representations.SERVER),
            declared.CONFIG: partial(_constant, []),
            declared.STATISTICS: self.statistics,
            declared.SEARCH: self.search,
            declared.LIST: self.list_zones,
            declared.CREATE: self.create,
            declared.SHOW: self.show,
            declared.CHANGE: self.change,
            declared.CONFIGURE: self.configure,
            declared.DELETE: self.delete,
            declared.NOTIFY: self.notify,
            declared.RECTIFY: partial(_constant, {"result": "Rectified"}),
            declared.RETRIEVE: self.retrieve,
            declared.EXPORT: self.export,
            declared.KEYS: self.keys,
            declared.ADD_KEY: self.add_key,
            declared.KEY: self.key,
            declared.KEEP_KEY: self.keep_key,
            declared.DELETE_KEY: self.delete_key,
        }
        for operation, handler in handlers.items():
            router.add({operation: partial(self._of_zone, handler) if operation.in_path else handler})

    async def _of_zone(self, handler: Handler, call: Call, apex: bytes, *more: object) -> object:
        await call.fresh(self._proposer)
        if not (call.caller.may_read(zone_resource(apex)) and self._zones.has(apex)):
            raise ZoneError.NotFound(f"there is no zone {name_to_text(apex)}")
        if call.route.operation.method != "GET":
            # Clients send the latter two after a change of records.
            if call.route.operation in (declared.CHANGE, declared.NOTIFY, declared.RECTIFY):
                call.caller.need_records(apex, ())
            else:
                call.caller.need(zone_resource(apex), write=True)
            if apex == self._zones.catalog():  # it reaches all zones and their secondaries
                call.caller.need(ALL_ZONES, write=True)
        return await handler(call, apex, *more)

    async def statistics(self, _call: Call) -> object:
        uptime_s = int(time.monotonic() - self._began_s)
        return [{"name": "uptime", "type": "StatisticItem", "value": str(uptime_s)}]

    async def search(self, call: Call) -> object:
        await call.fresh(self._proposer)
        most, kind = min(call.query["max"], limits.ZONE_SEARCH_RESULTS), call.query["object_type"]
        kinds = {"zones": kind in ("all", "zone"), "records": kind in ("all", "record")}
        results = await self.zone_search.find(call.caller, call.query.get("q", ""), most, **kinds)
        if results.timed_out:  # a list couldn't say that it is incomplete
            raise HttpError(503, "timeout", f"the search took over {limits.ZONE_SEARCH_MS // 1_000} seconds")
        return [representations.found(*each) for each in results.found]

    # --- zones --------------------------------------------------------------------------------

    async def list_zones(self, call: Call) -> object:
        await call.fresh(self._proposer)
        if name := call.query.get("zone"):
            with self._zones.reading(apex_from_text(name)) as zone:
                if zone is None or not call.caller.may_read(zone_resource(zone.apex)):
                    return []
                return [representations.zone(zone, signed=bool(zone.signed), catalog=self._zones.catalog())]
        signed, catalog = {*self._zones.signed(), *self._zones.presigned()}, self._zones.catalog()
        batches = Pace().batches(await readable_zones(self._zones, call.caller), limits.ZONE_SLICE)
        return [
            representations.zone(each, signed=each.apex in signed, catalog=catalog)
            async for batch in batches
            for each in batch
        ]

    async def show(self, call: Call, apex: bytes) -> object:
        name, kind = call.query.get("rrset_name"), call.query.get("rrset_type", "").upper()
        with self._zones.existing(apex) as zone:
            fields = representations.zone(zone, signed=bool(zone.signed), catalog=self._zones.catalog())
            fields |= representations.ZONE_DETAILS
            if not call.query.get("rrsets", True):
                return fields
            only = parse_name(name, ROOT).lower() if name else None
            rrsets = authored_sets(zone, self._aliases.within(apex), only)
            return await send_zone(call, apex, JSON, representations.zone_json(fields, rrsets, kind))

    async def export(self, call: Call, apex: bytes) -> web.StreamResponse:
        as_json = JSON in call.request.headers.get("Accept", "")
        with self._zones.existing(apex) as zone:
            lines = representations.export(authored_sets(zone, self._aliases.within(apex)), as_json=as_json)
            return await send_zone(call, apex, JSON if as_json else "text/plain; charset=us-ascii", lines)

    async def create(self, call: Call, body: bytes) -> object:
        call.caller.need(ALL_ZONES, write=True)
        new = decoded(body, PowerDnsZone)
        if not (new.name and new.kind):
            raise InputError("a new zone needs `name` and `kind`")
        apex = apex_from_text(new.name)
        await call.fresh(self._proposer)
        if self._zones.has(apex):
            raise ZoneError.Exists(f"there is a zone {name_to_text(apex)} already")
        if new.follows:
            await self._followed.follow(apex, new.masters or (), _author(call))
        else:
            await self._fill(call, apex, new, self._defaults.nameservers())
            if new.dnssec:
                await self._security.secure(apex)
        return await self.show(call, apex)

    async def configure(self, call: Call, apex: bytes, body: bytes) -> None:
        wanted = decoded(body, PowerDnsZone)
        with self._zones.existing(apex) as zone:
            before, signed = zone.primaries, bool(zone.signed)
        follows = bool(before) if wanted.follows is None else wanted.follows
        primaries = (wanted.masters or before) if follows else ()
        if primaries != before or follows != bool(before):
            call.caller.need(ALL_ZONES, write=True)  # the node connects to any address
            if follows:
                await self._followed.follow(apex, primaries, _author(call), replace=True)
            else:
                await self._followed.unfollow(apex)
        if wanted.rrsets:
            await self._fill(call, apex, wanted, None)
        if wanted.dnssec and (not signed or apex in self._zones.signed()):
            await self._security.secure(apex)
        elif wanted.dnssec is False and signed:
            await self._security.unsecure(apex, force=False)

    async def _fill(
        self, call: Call, apex: bytes, given: PowerDnsZone, defaults: Sequence[str] | None
    ) -> None:
        """Import the content of a new zone, which has `defaults`, or else of an existing one."""
        changes = await requests.changes_of(given.rrsets or (), apex, changetype="REPLACE")
        check = partial(self._check_targets, apex)
        author, text = self._author.by(_author(call)), requests.master_file(given, changes, apex, defaults)
        try:
            await author.bring_in(apex, text, replace=defaults is None, aliases=[], exact=check)
        except ZoneError.RuleBroken as error:
            if given.zone:
                raise
            # The client has sent no lines.
            raise InputError(str(error).removeprefix(f"line {error.line}: ")) from None

    async def change(self, call: Call, apex: bytes, body: bytes) -> None:
        aliased = {name_to_text(alias.owner) for alias in self._aliases.within(apex)}
        changes = await requests.changes_of(decoded(body, PowerDnsChanges).rrsets, apex, aliased)
        self._check_targets(apex, changes)
        call.caller.need_records(apex, ((parse_name(each.name, ROOT), each.type) for each in changes))
        if changes:
            await self._author.by(_author(call), call.caller.need_records).change(apex, changes, large=True)

    def _check_targets(self, apex: bytes, changes: Sequence[RecordChange]) -> None:
        """PowerDNS follows an ALIAS to any name. Aspen can't, and this API has no warnings."""
        for change in changes:
            if change.type == "ALIAS" and change.data:
                target = parse_name(change.data[0], apex).lower()
                if relative_to(target, apex) is None and self._aliases.is_outside(target):
                    name = name_to_text(target)
                    raise InputError(f"an ALIAS follows only names that the cluster holds, not {name}")

    async def delete(self, call: Call, apex: bytes) -> None:
        await self._author.by(_author(call)).delete(apex)

    async def notify(self, _call: Call, apex: bytes) -> object:
        self._notify(apex)
        return {"result": "Notification queued"}

    async def retrieve(self, _call: Call, apex: bytes) -> object:
        if not self._zones.existing(apex).primaries:
            raise InputError(f"{name_to_text(apex)} follows no other server")
        await self._notices.notified(apex)
        return {"result": f"Added retrieval request for '{name_to_text(apex)}'"}

    # --- keys ---------------------------------------------------------------------------------

    def _keys(self, apex: bytes) -> dict[str, dict[str, object]]:
        return representations.cryptokeys(apex, self._security.keys_of(apex))

    async def keys(self, _call: Call, apex: bytes) -> object:
        return [*self._keys(apex).values()]

    async def key(self, _call: Call, apex: bytes, tag: str) -> dict[str, object]:
        if (key := self._keys(apex).get(tag)) is None:
            raise HttpError(404, "not_found", "the zone has no such key")
        return key

    async def add_key(self, _call: Call, apex: bytes, body: bytes) -> object:
        policy = decoded(body, PowerDnsKey).policy()
        if self._keys(apex):
            raise InputError("the zone is signed already: use `aspen zone rollover` to exchange its keys")
        status = await self._security.secure(apex, policy)
        return self._keys(apex)[str(status.key_tag)]

    async def keep_key(self, call: Call, apex: bytes, tag: str, body: bytes) -> None:
        key, wanted = await self.key(call, apex, tag), decoded(body, PowerDnsKey)
        if wanted.active not in (None, key["active"]) or wanted.published not in (None, key["published"]):
            raise InputError("keys aren't switched one by one: use `aspen zone rollover` or `unsecure`")

    async def delete_key(self, call: Call, apex: bytes, tag: str) -> None:
        await self.key(call, apex, tag)
        if sorted(str(key["keytype"]) for key in self._keys(apex).values()) not in (["csk"], ["ksk", "zsk"]):
            raise InputError("a rollover removes its old key by itself; `aspen zone unsecure` stops signing")
        await self._security.unsecure(apex, force=False)


async def _constant(answer: object, *_: object) -> object:
    return answer


def _author(call: Call) -> Author:
    return Author(call.caller.who, Way.POWERDNS)
