"""The dyndns2 protocol at `/nic/update`, which routers and dynamic DNS clients use to update addresses.

The route is on the public listener and accepts only tokens with limited permissions. The admin token is too
powerful to store in a home router. Accepting it would also let anyone on the internet try to guess it.

A client stops for good after most errors, and its name then points at an address that somebody else gets. So
the addresses are set even if the wildcard or the MX records can't be, and the log says what was left out.

An exception becomes the response `911` or `badagent` (see `aspen.http.server.errors.to_dyndns_error`).
"""

from __future__ import annotations

import base64
import time
from collections.abc import Callable, Collection, Mapping
from typing import Final, NamedTuple

import msgspec
import structlog

from aspen.base import limits
from aspen.base.networks import packed_address
from aspen.base.ratelimit import Rate, RateLimiter, rate_limit_key, retry_after
from aspen.dns.text.presentation import format_rdata, type_name
from aspen.dns.wire.message import AAAA, CNAME, MX, A
from aspen.dns.wire.name import name_to_text
from aspen.dns.zones.variant_name import ZoneName, split_view
from aspen.dns.zones.zone import WILDCARD, Node
from aspen.errors import HttpError, InputError, ZoneError
from aspen.http.ignored import IgnoredInputLog
from aspen.http.permissions import ALL_ZONES, closest_known_zone, granted_variants
from aspen.http.server.errors import DYNDNS_PATH, REASON_HEADER
from aspen.http.server.forwarded import ClientAddressResolver
from aspen.http.server.reply import Reply, text_reply
from aspen.http.server.routing import Call, Caller
from aspen.operations import TEXT, Body, Exempt, Operation, Permission
from aspen.operations.zone_data import ChangeChannel, RecordChange
from aspen.state.audit.actor import acting_as
from aspen.state.audit.commands import Actor
from aspen.state.ports import Consistency
from aspen.state.zones.commands import Author, ChangeKind, RecordUpdate
from aspen.state.zones.reader import LmdbZone
from aspen.state.zones.variant_reader import in_view
from aspen.state.zones.view_reader import ViewReader
from aspen.zones.aliases.reader import Aliases
from aspen.zones.draft.proposing import check_editable
from aspen.zones.edit.commit import ZoneCommitter
from aspen.zones.edit.editor import ZoneEditor
from aspen.zones.privacy import check_update
from aspen.zones.routes.dyndns_request import (
    PARAMETERS,
    DynDnsRequest,
    parse_host_name,
    parse_request,
)
from aspen.zones.variants.stage import require_view

log = structlog.get_logger("aspen.http")

# The maximum size of the form in a POST request.
_DYNDNS_BODY_BYTES: Final = 8_192

UPDATE: Final = Operation(
    f"GET {DYNDNS_PATH}",
    "Set the addresses of names (dyndns2)",
    "One line for each name: `good` or `nochg` with the addresses, `notfqdn`, `nohost` or `dnserr`. "
    "Or the single line `numhost`.",
    {"text/plain": TEXT},
    {
        400: "`badagent`: the request has no usable address, or too many parameters.",
        401: "`badauth`: the token isn't valid.",
        403: "`badagent`: the request came from a web page.",
        405: "HEAD is not allowed.",
        503: "`911`: the cluster is unavailable, or the client has sent too many requests. Try again.",
    },
    PARAMETERS,
    right=Permission.PUBLIC,  # The required permission. The handler checks the token itself.
    description="Requires `Authorization: Basic` with a limited token as the password. HEAD is rejected.",
    tag="zones",
    handler_reads_query=True,
    idempotency=Exempt.DYNDNS,
)
UPDATE_BY_POST: Final = msgspec.structs.replace(
    UPDATE,
    route=f"POST {DYNDNS_PATH}",
    description="The same as GET, but the parameters may also be in the body.",
    body=Body({"application/x-www-form-urlencoded": TEXT}, _DYNDNS_BODY_BYTES, required=False),
)
# The preferences that Dyn gives the MX records of the name itself and of `mx`.
_OWN_MX_PREFERENCE: Final = (5).to_bytes(2, "big")
_MX_PREFERENCE: Final = (10).to_bytes(2, "big")

_RRsets = dict[tuple[bytes, int], list[bytes]]
"""The requested RDATA by owner and type. An empty list deletes the RRset."""


class _NameChanges(NamedTuple):
    """The changes that one name needs."""

    addresses: list[RecordChange]
    extras: list[RecordChange]
    """The changes of its wildcard and MX records."""


class DynDns:
    """Handles dyndns2 requests."""

    def __init__(
        self,
        changes: ZoneCommitter,
        aliases: Aliases,
        find_token: Callable[[bytes], Caller | None],
        clients: ClientAddressResolver,
    ) -> None:
        self._changes = changes
        self._zones = changes.zones
        self._aliases = aliases
        self._find_token = find_token
        self._client_addresses = clients
        self._views = ViewReader(self._zones)
        self._limiter = RateLimiter(Rate(limits.DYNDNS_PER_S, limits.DYNDNS_BURST))
        self._ignored_log = IgnoredInputLog("dyndns")

    async def update(self, call: Call, body_untrusted: bytes = b"") -> Reply:
        def respond(*lines: str, status: int = 200) -> Reply:
            text = "".join(f"{line}\n" for line in lines)
            return text_reply(text, status, call.headers)

        client = self._client_addresses.from_request(call.request)
        self._admit(call, client)
        user, password = _parse_credentials(call.request.headers.get("Authorization", ""))
        # Clients give up after `badauth`, so make sure that the replica has the latest tokens.
        if password:
            await self._changes.proposer.barrier(Consistency.CONSISTENT)
        caller = self._find_token(password)
        if caller is None:
            call.headers["WWW-Authenticate"] = 'Basic realm="aspen"'
            return respond("badauth", status=401)
        query = call.request.query_string
        form_untrusted = f"{query}&{body_untrusted.decode('utf-8', 'replace')}".strip("&")
        try:
            request = parse_request(form_untrusted, user, client)
        except HttpError as error:
            log.info("dyndns_update_rejected", access=caller.name, reason=str(error))
            raise
        if len(request.names) > limits.DYNDNS_NAMES:
            return respond("numhost")
        ignored = list(request.ignored)
        lines = await self._update_names(caller, client, request, ignored)
        if ignored:
            call.headers[REASON_HEADER] = "; ".join(dict.fromkeys(ignored))
            self._ignored_log.record(caller, ignored)
        return respond(*lines)

    def _admit(self, call: Call, client: str) -> None:
        """Raise `HttpError` for a request that isn't worth authenticating."""
        headers = call.request.headers
        if call.request.method == "HEAD":
            raise HttpError(405, "method_not_allowed", "use GET or POST", headers={"Allow": "GET, POST"})
        # Prevent CSRF: a browser may remember the password and send it on behalf of any site.
        if "Origin" in headers or headers.get("Sec-Fetch-Site", "none") != "none":
            raise HttpError(403, "cross_origin", "this route doesn't accept requests from web pages")
        wait_s = self._limiter.take(rate_limit_key(client), time.monotonic())
        if wait_s:
            # The status isn't 429, because inadyn exits on that and retries only after a server error.
            reason = f"too many updates from your address: the limit is {limits.DYNDNS_PER_S} per second"
            raise HttpError(503, "rate_limited", reason, headers={"Retry-After": retry_after(wait_s)})

    async def _update_names(
        self, caller: Caller, client: str, request: DynDnsRequest, ignored: list[str]
    ) -> list[str]:
        """Update the names, using one atomic change for each zone. Return the response line for each name.

        The reasons for leaving out any records are appended to `ignored`.
        """
        addresses = request.addresses
        address_list = ",".join(str(address) for rrtype in sorted(addresses) for address in addresses[rrtype])
        lines = [f"nochg {address_list}".rstrip()] * len(request.names)
        changes_by_zone: dict[ZoneName, dict[int, _NameChanges]] = {}
        for index, name in enumerate(request.names):
            try:
                host, view = split_view(name.strip())
                owner = parse_host_name(host)
                zone_name = self._zone_for(caller, owner, view)
                changes = self._changes_for_name(caller, zone_name, owner, request, ignored)
                self._check_privacy(client, zone_name, owner, request)
            except InputError:
                lines[index] = "notfqdn"
            except (HttpError, ZoneError) as error:
                lines[index] = _reject(caller, error)
            else:
                if changes.addresses or changes.extras:
                    changes_by_zone.setdefault(zone_name, {})[index] = changes
        editor = ZoneEditor(self._changes, Author(caller.author_name, ChangeChannel.DYNDNS))
        for zone_name, changes_by_index in changes_by_zone.items():
            try:
                with acting_as(Actor(caller.author_name, ChangeChannel.DYNDNS.value)):
                    indexes = await _change_zone(editor, zone_name, changes_by_index, ignored)
                line = f"good {address_list}".rstrip()
            except ZoneError as error:
                indexes = list(changes_by_index)
                line = _reject(caller, error)
            for index in indexes:
                lines[index] = line
        return lines

    def _check_privacy(self, client: str, name: ZoneName, owner: bytes, request: DynDnsRequest) -> None:
        """A sender in a view's network must name the view to set a private address. Raises `ZoneError`."""
        if name.view or self._zones.existing(name.apex).settings.views:
            return
        if view := self._views.network_view(packed_address((client, 0))):
            changes = (
                RecordUpdate(ChangeKind.ADD, owner, rrtype, rdata=address.packed)
                for rrtype, addresses in request.addresses.items()
                for address in addresses
            )
            check_update(self._zones, name.apex, view, changes, f"write the name as NAME..{view}")

    def _zone_for(self, caller: Caller, owner: bytes, view: str) -> ZoneName:
        """Return the zone or variant that an update changes. Raises `ZoneError`.

        Many routers reject `NAME..VIEW`, so a token that may change just one variant needn't name it.
        """
        apex = closest_known_zone(caller, self._zones, owner, view)
        if apex is None:  # Keep the name out of the log: it may be a token entered in the wrong field.
            raise ZoneError.NotFound("no zone contains the name")
        if view or _may_change(caller, ZoneName(apex)):
            return ZoneName(apex, view)
        variants = [
            name for name in granted_variants(caller) if name.apex == apex and _may_change(caller, name)
        ]
        if len(variants) > 1:
            raise ZoneError.NotFound("the token may change several variants: write the name as NAME..VIEW")
        return variants[0] if variants else ZoneName(apex)

    def _changes_for_name(
        self, caller: Caller, zone_name: ZoneName, owner: bytes, request: DynDnsRequest, ignored: list[str]
    ) -> _NameChanges:
        """Return the changes that a name needs. Raises `HttpError` or `ZoneError`."""
        apex, view = zone_name
        require_view(self._zones, apex, view)
        alias_owners = {alias.owner for alias in self._aliases.in_zone(zone_name)}
        with in_view(self._zones.existing(apex), view) as zone:
            node = zone.node(owner) or {}
            addresses = _address_rrsets(node, owner, request)
            caller.require_record_access(
                apex, [(name, type_name(rrtype)) for name, rrtype in addresses], view
            )
            if request.is_offline and not _may_change(caller, zone_name, (owner, "A")):
                caller.require_record_access(apex, [(owner, "AAAA")], view)  # Either family is enough.
            if apex == self._zones.catalog():
                # The catalog's records affect all zones and their secondaries.
                caller.require_access(ALL_ZONES, write=True)
            check_editable(zone)
            if CNAME in node or owner in alias_owners:
                raise ZoneError.RuleBroken(
                    f"{name_to_text(owner)} has a CNAME or an ALIAS", rule="cname-alone"
                )
            extras = _mx_rrsets(caller, zone, owner, request, ignored)
            if request.wildcard is False and _has_removable_wildcard(caller, zone, owner):
                extras[WILDCARD + owner, CNAME] = []
            elif request.wildcard and (obstacle := _wildcard_obstacle(caller, zone, owner, alias_owners)):
                ignored.append(f"wildcard: {obstacle}")
            elif request.wildcard:
                # The wildcard is a CNAME, so that it follows later updates that don't mention it.
                extras[WILDCARD + owner, CNAME] = [owner]
            return _NameChanges(
                _record_changes(zone, addresses, request.ttl), _record_changes(zone, extras, request.ttl)
            )


async def _change_zone(
    editor: ZoneEditor, name: ZoneName, changes_by_index: Mapping[int, _NameChanges], ignored: list[str]
) -> list[int]:
    """Apply the changes, and return the indexes of the names that have changed. Raises `ZoneError`."""
    addresses = [change for changes in changes_by_index.values() for change in changes.addresses]
    extras = [change for changes in changes_by_index.values() for change in changes.extras]
    if extras:
        try:
            await editor.change(name, [*addresses, *extras])
        except ZoneError.RuleBroken as error:
            ignored.append(f"wildcard and mx: the change would break the zone rule {error.rule}")
        else:
            return list(changes_by_index)
    if addresses:
        await editor.change(name, addresses)
    return [index for index, changes in changes_by_index.items() if changes.addresses]


def _record_changes(zone: LmdbZone, rrsets: _RRsets, ttl: int | None) -> list[RecordChange]:
    """Return a change for each RRset that the zone doesn't have yet."""
    changes = []
    for (name, rrtype), rdatas in rrsets.items():
        current_ttl, current = (zone.node(name) or {}).get(rrtype, (None, ()))
        has_other_ttl = bool(rdatas) and ttl not in (None, current_ttl)
        if has_other_ttl or set(rdatas) != set(current):
            data = tuple(format_rdata(rrtype, rdata) for rdata in rdatas)
            new_ttl = ttl
            if new_ttl is None and (current_ttl is None or current_ttl > limits.DYNDNS_TTL_S):
                new_ttl = limits.DYNDNS_TTL_S
            changes.append(
                RecordChange(
                    "set" if data else "delete", name_to_text(name), type_name(rrtype), data, new_ttl
                )
            )
    return changes


def _address_rrsets(node: Node, owner: bytes, request: DynDnsRequest) -> _RRsets:
    """Return the address RRsets that a request sets. The token needs permission for all of them."""
    if request.is_offline:
        # Only the families that exist are deleted, so that a token for one family is enough.
        return {(owner, rrtype): [] for rrtype in (A, AAAA) if rrtype in node}
    return {
        (owner, rrtype): [address.packed for address in addresses]
        for rrtype, addresses in request.addresses.items()
    }


def _mx_rrsets(
    caller: Caller, zone: LmdbZone, owner: bytes, request: DynDnsRequest, ignored: list[str]
) -> _RRsets:
    """Return the MX RRset that a request sets, if the token may change it."""
    if request.mx is None:
        return {}
    if not _may_change(caller, ZoneName(zone.apex, zone.view), (owner, "MX")):
        ignored.append("mx: the token may not change the MX records")
        return {}
    own_mx = _OWN_MX_PREFERENCE + owner
    is_backup = request.is_backup_mx
    if is_backup is None:
        node = zone.node(owner) or {}
        is_backup = MX in node and own_mx in node[MX].rdatas
    return {(owner, MX): [_MX_PREFERENCE + request.mx, *([own_mx] if is_backup else [])]}


def _wildcard_obstacle(caller: Caller, zone: LmdbZone, owner: bytes, alias_owners: Collection[bytes]) -> str:
    """Return the reason why the name can't get a wildcard, or an empty string if it can."""
    wildcard = WILDCARD + owner
    if len(wildcard) > limits.DNS_NAME_BYTES:
        return "the name is too long"
    if not _may_change(caller, ZoneName(zone.apex, zone.view), (wildcard, "CNAME")):
        return "the token may not change the wildcard's CNAME record"
    node = zone.node(wildcard) or {}
    if wildcard in alias_owners or (node and not _is_cname_for(node, owner)):
        return "the wildcard has other records"
    return ""


def _has_removable_wildcard(caller: Caller, zone: LmdbZone, owner: bytes) -> bool:
    """Return True if the name has a wildcard that this token could have added with `wildcard=ON`.

    Many routers send `wildcard=OFF` with every update. A wildcard that the token can't change is someone
    else's, and must not keep the router from updating its address.
    """
    wildcard = WILDCARD + owner
    if len(wildcard) > limits.DNS_NAME_BYTES or not _is_cname_for(zone.node(wildcard) or {}, owner):
        return False
    return _may_change(caller, ZoneName(zone.apex, zone.view), (wildcard, "CNAME"))


def _may_change(caller: Caller, zone: ZoneName, *rrsets: tuple[bytes, str]) -> bool:
    try:
        caller.require_record_access(zone.apex, rrsets, zone.view)
    except HttpError:
        return False
    return True


def _is_cname_for(node: Node, target: bytes) -> bool:
    return CNAME in node and node[CNAME].rdatas[0].lower() == target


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
