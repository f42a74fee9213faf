"""The dyndns2 protocol at `/nic/update`, which routers and dynamic DNS clients use to update addresses.

The route is on the public listener and accepts only tokens with limited permissions. The admin token is too
powerful to store in a home router. Accepting it would also let anyone on the internet try to guess it.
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
from aspen.base.ratelimit import Rate, RateLimiter, rate_limit_key, retry_after
from aspen.dns.text.presentation import type_name
from aspen.dns.text.tokens import parse_name
from aspen.dns.wire.message import AAAA, CNAME, A
from aspen.dns.wire.name import ROOT, label_offsets, name_to_text
from aspen.dns.zones.record_input import RecordChange
from aspen.errors import HttpError, InputError, ZoneError
from aspen.http.permissions import ALL_ZONES
from aspen.http.server.forwarded import Address, ClientAddressResolver
from aspen.http.server.request import Query, bad_query
from aspen.http.server.routing import Call, Caller
from aspen.operations import TEXT, Operation, Parameter, Permission
from aspen.state.ports import Consistency
from aspen.state.zones.commands import Author, ChangeChannel
from aspen.zones.edit.aliases import Aliases
from aspen.zones.edit.author import ZoneAuthor
from aspen.zones.edit.proposing import UnsignedChanges, check_editable

log = structlog.get_logger("aspen.http")

UPDATE: Final = Operation(
    "GET /nic/update",
    "Set the addresses of names (dyndns2)",
    "One line for each name: `good` or `nochg` with the addresses, `notfqdn`, `nohost` or `dnserr`.",
    {"text/plain": TEXT},
    {
        401: "`badauth`: the token isn't valid.",
        403: "The request came from a web page.",
        405: "HEAD is not allowed.",
        429: "Too many requests.",
    },
    (
        Parameter(
            "hostname", f"Up to {limits.DYNDNS_NAMES} comma-separated names. Defaults to the user name."
        ),
        Parameter("myip", "Comma-separated IPv4 and IPv6 addresses. Defaults to the client's address."),
        Parameter(
            "myipv4", "IPv4 addresses. `preserve` keeps the current ones, and an empty value deletes them."
        ),
        Parameter("myipv6", "IPv6 addresses, with the same special values as `myipv4`."),
        Parameter("ip", "An alias of `myip`."),
        Parameter("ipv6", "An alias of `myipv6`."),
    ),
    right=Permission.PUBLIC,  # The required permission. The handler checks the token itself.
    description="Requires `Authorization: Basic` with a limited token as the password. HEAD is rejected.",
    tag="zones",
    ignores_unknown=True,
)
_SINGLE_FAMILY_PARAMETERS: Final = {"myipv4": A, "myipv6": AAAA, "ipv6": AAAA}
_RRTYPE_BY_VERSION: Final = {4: A, 6: AAAA}

_RequestedAddresses = dict[int, list[Address]]
"""The requested addresses by record type. An empty list deletes the RRset, and a missing type keeps it."""


class DynDns:
    """Handles dyndns2 requests.

    `changes` proposes the zone changes. On a real node it is a subclass of `UnsignedChanges` that adds DNSSEC
    signatures.
    """

    def __init__(
        self,
        changes: UnsignedChanges,
        aliases: Aliases,
        find_token: Callable[[bytes], Caller | None],
        clients: ClientAddressResolver,
    ) -> None:
        self._changes = changes
        self._zones = changes.zones
        self._aliases = aliases
        self._find_token = find_token
        self._client_addresses = clients
        self._limiter = RateLimiter(Rate(limits.DYNDNS_PER_S, limits.DYNDNS_BURST))

    async def update(self, call: Call) -> web.Response:
        headers = call.request.headers
        client = self._client_addresses.from_request(call.request)
        if call.request.method != "GET":
            raise HttpError(405, "method_not_allowed", "only GET changes addresses", headers={"Allow": "GET"})
        # Prevent CSRF: a browser may remember the password and send it on behalf of any site.
        if "Origin" in headers or headers.get("Sec-Fetch-Site", "none") != "none":
            raise HttpError(403, "cross_origin", "this route doesn't accept requests from web pages")
        wait_s = self._limiter.take(rate_limit_key(client), time.monotonic())
        if wait_s:
            reason = f"too many updates from your address: the limit is {limits.DYNDNS_PER_S} per second"
            raise HttpError(429, "rate_limited", reason, headers={"Retry-After": retry_after(wait_s)})
        user, password = _parse_credentials(headers.get("Authorization", ""))
        # Clients give up after `badauth`, so make sure that the replica has the latest tokens.
        if password:
            await self._changes.proposer.barrier(Consistency.CONSISTENT)
        caller = self._find_token(password)
        if caller is None:
            challenge = {"WWW-Authenticate": 'Basic realm="aspen"', **call.headers}
            return web.Response(status=401, text="badauth\n", headers=challenge)
        names = call.query.get("hostname", user).split(",")
        if len(names) > limits.DYNDNS_NAMES:
            return web.Response(text="numhost\n", headers=call.headers)
        lines = await self._update_names(caller, names, _requested_addresses(call.query, client))
        return web.Response(text="".join(f"{line}\n" for line in lines), headers=call.headers)

    async def _update_names(
        self, caller: Caller, names: Sequence[str], requested: _RequestedAddresses
    ) -> list[str]:
        """Update the names, using one atomic change for each zone. Return the response line for each name."""
        address_list = ",".join(str(address) for rrtype in sorted(requested) for address in requested[rrtype])
        lines = [f"nochg {address_list}".rstrip()] * len(names)
        changes_by_zone: dict[bytes, dict[int, list[RecordChange]]] = {}
        for index, name in enumerate(names):
            try:
                apex, changes = self._changes_for_name(caller, name.strip(), requested)
            except InputError:
                lines[index] = "notfqdn"
            except (HttpError, ZoneError) as error:
                lines[index] = _reject(caller, error)
            else:
                if changes:
                    changes_by_zone.setdefault(apex, {})[index] = changes
        author = ZoneAuthor(self._changes, Author(caller.author_name, ChangeChannel.DYNDNS))
        for apex, changes_by_index in changes_by_zone.items():
            try:
                await author.change(
                    apex, [change for changes in changes_by_index.values() for change in changes]
                )
                line = f"good {address_list}".rstrip()
            except ZoneError as error:
                line = _reject(caller, error)
            for index in changes_by_index:
                lines[index] = line
        return lines

    def _changes_for_name(
        self, caller: Caller, name: str, requested: _RequestedAddresses
    ) -> tuple[bytes, list[RecordChange]]:
        """Return a name's zone and the changes it needs. Raises `InputError`, `HttpError` or `ZoneError`."""
        if "." not in name.strip(".") or not name.isascii():
            raise InputError("not a fully qualified ASCII name")
        owner = parse_name(name, ROOT).lower()
        enclosing_names = (owner[offset:] for offset in label_offsets(owner))
        apex = next(filter(self._zones.has, enclosing_names), None)
        if apex is None:  # Keep the name out of the log: it may be a token entered in the wrong field.
            raise ZoneError.NotFound("no zone contains the name")
        caller.require_record_access(apex, [(owner, type_name(rrtype)) for rrtype in requested])
        if apex == self._zones.catalog():
            # The catalog's records affect all zones and their secondaries.
            caller.require_access(ALL_ZONES, write=True)
        with self._zones.existing(apex) as zone:
            check_editable(zone)
            node = zone.node(owner) or {}
        name = name_to_text(owner)
        changes = []
        if CNAME in node or any(alias.owner == owner for alias in self._aliases.in_zone(apex)):
            raise ZoneError.RuleBroken(f"{name} has a CNAME or an ALIAS", rule="cname-alone")
        for rrtype, addresses in requested.items():
            current = set(node[rrtype].rdatas if rrtype in node else ())
            if {address.packed for address in addresses} != current:
                data = tuple(map(str, addresses))
                changes.append(
                    RecordChange(
                        "set" if data else "delete", name, type_name(rrtype), data, limits.DYNDNS_TTL_S
                    )
                )
        return apex, changes


def _reject(caller: Caller, error: HttpError | ZoneError) -> str:
    """Log a rejected update and return its response line.

    The line omits the reason, because some clients treat any response that contains the word `good` as a
    success, and the reason could contain that word.
    """
    log.info("dyndns_update_rejected", access=caller.name, reason=str(error))
    return "nohost" if isinstance(error, HttpError | ZoneError.NotFound) else "dnserr"


def _parse_credentials(authorization_untrusted: str) -> tuple[str, bytes]:
    """Parse the user name and password (RFC 7617). Both are empty if the header is invalid."""
    scheme, _, encoded = authorization_untrusted.partition(" ")
    try:
        user, _, password = base64.b64decode(encoded if scheme.lower() == "basic" else "").partition(b":")
    except ValueError:
        return "", b""
    return user.decode("utf-8", "replace"), password


def _requested_addresses(query: Query, client: str) -> _RequestedAddresses:
    """Determine the requested addresses from the query, or use the client's. Raises `HttpError` 400."""
    requested: _RequestedAddresses = {}
    for name in ("myip", "ip"):
        for address in _parse_addresses(name, query.get(name, "")):
            requested.setdefault(_RRTYPE_BY_VERSION[address.version], []).append(address)
    preserved: set[int] = set()
    if "preserve" in (query.get("myip"), query.get("ip")):
        preserved = {A, AAAA} - set(requested)
    for name, rrtype in _SINGLE_FAMILY_PARAMETERS.items():
        if query.get(name) == "preserve":
            preserved.add(rrtype)
            requested.pop(rrtype, None)
        elif name in query:
            requested[rrtype] = _parse_addresses(name, query[name])
            if any(_RRTYPE_BY_VERSION[address.version] != rrtype for address in requested[rrtype]):
                raise bad_query(f"{name} contains an address of the wrong family")
    # If the query contains no address, use the client's own address. Don't use it if the query says to
    # preserve that address family, or to delete it, in which case `requested` already has an empty list.
    if not any(requested.values()):
        [client_address] = _parse_addresses("the connection", client)
        if _RRTYPE_BY_VERSION[client_address.version] not in preserved:
            requested.setdefault(_RRTYPE_BY_VERSION[client_address.version], [client_address])
    if not requested:
        raise bad_query("there is no address to set: specify myip")
    return requested


def _parse_addresses(source: str, text: str) -> list[Address]:
    """Parse a comma-separated list of addresses.

    Empty items are skipped. A router sends one if it has, for example, no IPv6 address.
    """
    items = [item.strip() for item in text.split(",")]
    try:
        addresses = [ip_address(item) for item in items if item not in ("", "preserve")]
    except ValueError:
        raise bad_query(f"{source} contains an invalid IP address") from None
    if any(address.is_unspecified for address in addresses):
        raise bad_query(f"{source} contains the unspecified address")
    return addresses
