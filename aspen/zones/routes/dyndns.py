"""`/nic/update`: routers and dynamic DNS clients set the addresses of names (the dyndns2 protocol).

The route is on the public listener, and takes limited tokens only: the admin token doesn't belong into a
router, and this listener must not tell whether a guess of it is right.
"""

from __future__ import annotations

import base64
import time
from collections.abc import Callable, Sequence
from ipaddress import ip_address
from typing import Final

import structlog
from aiohttp import web

from aspen import limits
from aspen.base.ratelimit import Rate, RateLimiter, peer_of, retry_after
from aspen.dns.text.presentation import type_name
from aspen.dns.text.tokens import parse_name
from aspen.dns.wire.message import AAAA, CNAME, A
from aspen.dns.wire.name import ROOT, label_offsets, name_to_text
from aspen.dns.zones.record_input import RecordChange
from aspen.errors import HttpError, InputError, ZoneError
from aspen.http.permissions import ALL_ZONES
from aspen.http.server.forwarded import Address, ClientAddress
from aspen.http.server.request import Query, bad_query
from aspen.http.server.routing import Call, Caller
from aspen.operations import TEXT, Operation, Parameter, Right
from aspen.state.ports import Consistency
from aspen.state.zones.commands import Author, Way
from aspen.zones.edit.aliases import Aliases
from aspen.zones.edit.author import ZoneAuthor
from aspen.zones.edit.proposing import PlainChanges, check_editable

log = structlog.get_logger("aspen.http")

UPDATE: Final = Operation(
    "GET /nic/update",
    "Set the addresses of names (dyndns2)",
    "A line for each name: `good` or `nochg` with the addresses, `notfqdn`, `nohost` or `dnserr`.",
    {"text/plain": TEXT},
    {401: "`badauth`: the token isn't valid.", 403: "A web page has sent it."}
    | {405: "HEAD changes nothing.", 429: "Too many requests."},
    (
        Parameter("hostname", f"Up to {limits.DYNDNS_NAMES} names, with commas; by default the user name."),
        Parameter("myip", "Addresses of both families, with commas; by default the client's."),
        Parameter(
            "myipv4", "IPv4 addresses. `preserve` keeps those of the name, an empty text deletes them."
        ),
        Parameter("myipv6", "Likewise for IPv6."),
        Parameter("ip", "As `myip`."),
        Parameter("ipv6", "As `myipv6`."),
    ),
    right=Right.PUBLIC,
    description="Needs `Authorization: Basic` with a limited token as password. HEAD is refused.",
    tag="zones",
    ignores_unknown=True,
)
_OF_ONE_FAMILY: Final = {"myipv4": A, "myipv6": AAAA, "ipv6": AAAA}
_TYPES: Final = {4: A, 6: AAAA}

Wanted = dict[int, list[Address]]
"""By type. A type without addresses is deleted; one that is missing stays as it is."""


class DynDns:
    def __init__(
        self,
        changes: PlainChanges,
        aliases: Aliases,
        find_token: Callable[[bytes], Caller | None],
        clients: ClientAddress,
    ) -> None:
        self._changes, self._zones, self._aliases = changes, changes.zones, aliases
        self._find_token = find_token
        self._clients = clients
        self._limiter = RateLimiter(Rate(limits.DYNDNS_PER_S, limits.DYNDNS_BURST))

    async def update(self, call: Call) -> web.Response:
        headers, client = call.request.headers, self._clients.of(call.request)
        if call.request.method != "GET":
            raise HttpError(405, "method_not_allowed", "only GET changes addresses", headers={"Allow": "GET"})
        # A browser may remember the password, and send it for the pages of any site.
        if "Origin" in headers or headers.get("Sec-Fetch-Site", "none") != "none":
            raise HttpError(403, "cross_origin", "this route doesn't answer to web pages")
        if wait_s := self._limiter.take(peer_of(client), time.monotonic()):
            reason = f"too many updates from your address: {limits.DYNDNS_PER_S} a second are taken"
            raise HttpError(429, "rate_limited", reason, headers={"Retry-After": retry_after(wait_s)})
        user, password = _credentials(headers.get("Authorization", ""))
        if password:  # clients give up after `badauth`, so the replica must have the newest tokens
            await self._changes.proposer.barrier(Consistency.CONSISTENT)
        if (caller := self._find_token(password)) is None:
            challenge = {"WWW-Authenticate": 'Basic realm="aspen"', **call.headers}
            return web.Response(status=401, text="badauth\n", headers=challenge)
        names = call.query.get("hostname", user).split(",")
        if len(names) > limits.DYNDNS_NAMES:
            return web.Response(text="numhost\n", headers=call.headers)
        lines = await self._set(caller, names, _wanted(call.query, client))
        return web.Response(text="".join(f"{line}\n" for line in lines), headers=call.headers)

    async def _set(self, caller: Caller, names: Sequence[str], wanted: Wanted) -> list[str]:
        """Change the names of each zone in one step. Returns the answer for each name."""
        shown = ",".join(str(address) for rrtype in sorted(wanted) for address in wanted[rrtype])
        lines = [f"nochg {shown}".rstrip()] * len(names)
        waiting: dict[bytes, dict[int, list[RecordChange]]] = {}
        for place, name in enumerate(names):
            try:
                apex, changes = self._changes_of(caller, name.strip(), wanted)
            except InputError:
                lines[place] = "notfqdn"
            except (HttpError, ZoneError) as error:
                lines[place] = _refused(caller, error)
            else:
                if changes:
                    waiting.setdefault(apex, {})[place] = changes
        author = ZoneAuthor(self._changes, Author(caller.who, Way.DYNDNS))
        for apex, of_names in waiting.items():
            try:
                await author.change(apex, [each for changes in of_names.values() for each in changes])
                line = f"good {shown}".rstrip()
            except ZoneError as error:
                line = _refused(caller, error)
            for place in of_names:
                lines[place] = line
        return lines

    def _changes_of(self, caller: Caller, name: str, wanted: Wanted) -> tuple[bytes, list[RecordChange]]:
        """The zone of a name, and what differs there. Raises `InputError`, `HttpError`, `ZoneError`."""
        if "." not in name.strip(".") or not name.isascii():
            raise InputError("not a full name in ASCII")
        owner = parse_name(name, ROOT).lower()
        apex = next(filter(self._zones.has, (owner[offset:] for offset in label_offsets(owner))), None)
        if apex is None:  # the log doesn't get the name: it may be a token in the wrong field
            raise ZoneError.NotFound("no zone has the name")
        caller.need_records(apex, [(owner, type_name(rrtype)) for rrtype in wanted])
        if apex == self._zones.catalog():
            caller.need(ALL_ZONES, write=True)
        with self._zones.existing(apex) as zone:
            check_editable(zone)
            node = zone.node(owner) or {}
        name, changes = name_to_text(owner), []
        if CNAME in node or any(alias.owner == owner for alias in self._aliases.within(apex)):
            raise ZoneError.RuleBroken(f"{name} has a CNAME or an ALIAS", rule="cname-alone")
        for rrtype, addresses in wanted.items():
            if {each.packed for each in addresses} != set(node[rrtype].rdatas if rrtype in node else ()):
                kind, data = type_name(rrtype), tuple(map(str, addresses))
                changes.append(
                    RecordChange("set" if data else "delete", name, kind, data, limits.DYNDNS_TTL_S)
                )
        return apex, changes


def _refused(caller: Caller, error: HttpError | ZoneError) -> str:
    """The reason is for the log only: some clients take any answer that contains `good` for a success."""
    log.info("an update of addresses was refused", access=caller.name, reason=str(error))
    return "nohost" if isinstance(error, HttpError | ZoneError.NotFound) else "dnserr"


def _credentials(authorization_untrusted: str) -> tuple[str, bytes]:
    """The user name and the password (RFC 7617); both are empty if they can't be read."""
    scheme, _, encoded = authorization_untrusted.partition(" ")
    try:
        user, _, password = base64.b64decode(encoded if scheme.lower() == "basic" else "").partition(b":")
    except ValueError:
        return "", b""
    return user.decode("utf-8", "replace"), password


def _wanted(query: Query, client: str) -> Wanted:
    """Raises `HttpError` 400."""
    wanted: Wanted = {}
    for name in ("myip", "ip"):
        for address in _addresses(name, query.get(name, "")):
            wanted.setdefault(_TYPES[address.version], []).append(address)
    kept = {A, AAAA} - set(wanted) if "preserve" in (query.get("myip"), query.get("ip")) else set()
    for name, rrtype in _OF_ONE_FAMILY.items():
        if query.get(name) == "preserve":
            kept.add(rrtype)
            wanted.pop(rrtype, None)
        elif name in query:
            wanted[rrtype] = _addresses(name, query[name])
            if any(_TYPES[each.version] != rrtype for each in wanted[rrtype]):
                raise bad_query(f"{name} has an address of the other family")
    if not any(wanted.values()):
        [own] = _addresses("the connection", client)
        if _TYPES[own.version] not in kept:
            wanted.setdefault(_TYPES[own.version], [own])
    if not wanted:
        raise bad_query("there is no address to set: give myip")
    return wanted


def _addresses(source: str, text: str) -> list[Address]:
    """Routers that have no address of a family leave its place in the list empty."""
    try:
        found = [ip_address(each.strip()) for each in text.split(",") if each.strip() not in ("", "preserve")]
    except ValueError:
        raise bad_query(f"{source} has something that is no IP address") from None
    if any(each.is_unspecified for each in found):
        raise bad_query(f"{source} has the unspecified address")
    return found
