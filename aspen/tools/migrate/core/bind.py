"""Translates BIND's configuration into a `ServerDescription`, whose zones don't have their records yet.

A zone inherits options from its view, and the view from the `options` block. Each view is translated on its
own, and its zones are restricted to the clients that BIND sends to it. `bind_views` merges the results.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from ipaddress import ip_address
from itertools import takewhile
from pathlib import PurePath
from typing import Final, NamedTuple

from msgspec.structs import replace

from aspen.base.limits import MIGRATE_NESTING_DEPTH
from aspen.dns.wire.name import ROOT, name_from_text
from aspen.errors import ConfigError, InputError
from aspen.tools.migrate.core import content
from aspen.tools.migrate.core.access import EVERYONE, EVERYWHERE, LOOPBACK, NOBODY, NOWHERE, Access, Addresses
from aspen.tools.migrate.core.access_lists import query_acl_error, to_lists, to_query_acl
from aspen.tools.migrate.core.bind_acl import AclEvaluator, Match
from aspen.tools.migrate.core.bind_catalogs import catalog_findings
from aspen.tools.migrate.core.bind_forwards import FORWARDING_TYPES, server_addresses, translate_forward
from aspen.tools.migrate.core.bind_listeners import DEFAULT_PORT, Listeners
from aspen.tools.migrate.core.bind_options import ignored_options, server_findings
from aspen.tools.migrate.core.description import (
    ServerDescription,
    ZoneDescription,
    absolute_name,
    bounded,
    format_target,
    key_names,
)
from aspen.tools.migrate.core.findings import Consequence, Finding
from aspen.tools.migrate.core.named_conf import Scope, Statement, read_keys
from aspen.tools.migrate.core.update_policy import UpdatePolicy, assign_rules, read_policy

_PRIMARY: Final = ("primary", "master")
_SECONDARY: Final = ("secondary", "slave")
_SERVER_LISTS: Final = ("primaries", "masters", "remote-servers")
_DISABLED: Final = ("no", "false", "0")
_CLOSED_TRANSFERS_SINCE: Final = (9, 20)
"""The version in which the default of `allow-transfer` changed from `any` to `none`."""
_RESOLVER_ZONES: Final = (
    "localhost.",
    "localhost.localdomain.",
    "127.in-addr.arpa.",
    "0.0.127.in-addr.arpa.",
    "1.0.0.127.in-addr.arpa.",
    "0.in-addr.arpa.",
    "255.in-addr.arpa.",
    "0." * 31 + "ip6.arpa.",
    "1." + "0." * 31 + "ip6.arpa.",
)
"""The zones that distributions configure for BIND's resolver (RFC 1912 §4.1)."""
_RECURSION_ACLS: Final = ("allow-recursion", "allow-query-cache", "allow-query")
"""The first of these options that is set decides who may use recursion."""
_DEFAULT_RECURSION_ACL: Final = Statement(block=(Statement(("localnets",)), Statement(("localhost",))))
_UNSUPPORTED_ZONE_OPTIONS: Final = {
    "allow-notify": "Aspen accepts NOTIFY only from the zone's primaries",
    "allow-update-forwarding": "Aspen doesn't forward updates to the primary",
}


class BindHost(NamedTuple):
    """Facts about the running server that its configuration doesn't contain."""

    address: tuple[str, int]
    version: tuple[int, int]
    client_address: str | None = None
    """The source address of our requests to the server."""
    builtin_acls: Mapping[str, Addresses] = {}
    """The addresses of `localhost` and `localnets`. They are unknown if BIND runs on another machine."""

    @property
    def shares_our_network(self) -> bool:
        return bool(self.builtin_acls)


class ZoneFiles(NamedTuple):
    """The files in which BIND keeps a zone."""

    directory: PurePath
    """BIND's working directory."""
    file: PurePath | None
    file_format: str
    journal: PurePath
    key_directory: PurePath
    inline_signing: bool | None
    """Whether BIND serves a signed copy of the file. None means that it does if the copy exists."""


class ZoneAccess(NamedTuple):
    """The requests that are allowed for a zone."""

    queries: Access
    transfers: Access
    updates: Access = NOBODY

    def limited_to(self, clients: Access) -> ZoneAccess:
        return ZoneAccess(self.queries & clients, self.transfers & clients, self.updates & clients)

    def apply_to(self, zone: ZoneDescription, findings: list[Finding]) -> None:
        """Set the zone's ACLs and key lists, and report what they can't express."""
        transfer_acl, transfer_keys = to_lists(self.transfers, "transfers", findings)
        query_acl = to_query_acl(self.queries, findings)
        update_acl, update_keys = to_lists(self.updates, "updates", findings)
        zone.settings = replace(
            zone.settings,
            query_acl=query_acl,
            transfer_acl=transfer_acl,
            transfer_keys=transfer_keys,
            update_acl=update_acl,
            update_keys=update_keys,
        )


@dataclass
class BindZone:
    description: ZoneDescription
    files: ZoneFiles
    scope: Scope
    """The blocks from which the zone takes its options."""
    access: ZoneAccess
    """The requests that the zone allows, and that certainly reach its view."""
    own_access: ZoneAccess
    """The requests that the zone allows, whether or not they reach its view."""
    update_policy: UpdatePolicy | None = None
    is_visible: bool = False
    """True if BIND transfers or serves this view's copy of the zone to the host's `client_address`."""
    also_notify: list[str] = field(default_factory=list)
    notifies_name_servers: bool = False


def translate_views(configuration: Statement, host: BindHost, view: str | None) -> list[BindTranslation]:
    """Translate the selected view, or else all views. Raises `ConfigError` or `InputError`."""
    names = [each.value for each in configuration.find_all("view") if _is_class_in(each)]
    if view is not None or len(names) <= 1:
        return [BindTranslation(configuration, host, view)]
    return [BindTranslation(configuration, host, name, will_be_merged=True) for name in names]


class BindTranslation:
    """The translation of one view, or of a configuration without views."""

    def __init__(
        self,
        configuration: Statement,
        host: BindHost,
        view: str | None = None,
        *,
        will_be_merged: bool = False,
    ) -> None:
        """Set `will_be_merged` if the other views are moved too.

        Raises `ConfigError`, or `InputError` if `view` doesn't select a view.
        """
        self._will_be_merged = will_be_merged
        self._configuration = configuration
        self.host = host
        self._options = configuration.find("options") or Statement()
        self._acls = AclEvaluator(configuration, host.builtin_acls)
        self._listeners = Listeners(configuration, host.builtin_acls.get("localhost", EVERYWHERE))
        self._views = [view for view in configuration.find_all("view") if _is_class_in(view)]
        self._view = self._select_view(view)
        self._scope = Scope((self._view, self._options) if self._views else (self._options,))
        self._port = int(self._scope.value("port", DEFAULT_PORT))
        self._peers = [*self._view.find_all("server"), *configuration.find_all("server")]
        self._server_lists = {found.value.lower(): found for found in configuration.find_all(*_SERVER_LISTS)}
        self.server = ServerDescription(host.address, keys=read_keys(configuration, self._view))
        self.has_views = len(self._views) > 1
        self.server.omits_views = self.has_views and not will_be_merged
        self.name = self._view.value
        self.match = self._match(self._view)
        """The requests that match the view, even if an earlier view takes them."""
        reaching = self._reaching()
        self.clients = reaching.certain
        """The requests that certainly reach the view."""
        self.possible_clients = reaching.possible
        self.server.findings += self._view_findings()
        self.zones: list[BindZone] = []
        self._translate_zones()
        self._drop_control_keys()
        self.server.findings += self._listeners.findings()
        self.server.findings += self._catalog_findings()
        self.server.findings += server_findings(
            Scope((*self._scope.blocks, configuration)), self.loss_of_recursion()
        )

    # --- views --------------------------------------------------------------------------------

    def _select_view(self, name: str | None) -> Statement:
        """Return the block that contains the zones to move."""
        views = {view.value: view for view in self._views}
        if name in views:
            return views[name]
        if name is not None:
            raise InputError(f"there is no view {name!r} (views: {', '.join(views) or 'none'})")
        if len(views) > 1:
            raise InputError(f"the server has the views {', '.join(views)}: select one with --view")
        return self._views[0] if views else self._configuration

    def _match(self, view: Statement) -> Match:
        match = self._listeners.evaluate(view.find("match-destinations"))
        if match_clients := view.find("match-clients"):
            match &= self._acls.evaluate(match_clients.block)
        if blackhole := self._options.find("blackhole"):
            # BIND drops these requests before it looks at their keys.
            certain, possible, _ = self._acls.evaluate(blackhole.block)
            match &= ~Match(Access(certain.unsigned), Access(possible.unsigned))
        return match._replace(certain=NOBODY) if Scope((view,)).is_true("match-recursive-only") else match

    def _reaching(self) -> Match:
        """Return the requests that match the selected view, and no earlier one."""
        reaching = self.match
        for view in takewhile(lambda view: view is not self._view, self._views):
            reaching &= ~self._match(view)
        return reaching

    def _undecidable_conditions(self) -> Iterator[str]:
        """Yield the reasons why Aspen can't tell whether a request reaches a view."""
        lists = self._options.find_all("blackhole")
        for view in self._views:
            lists += view.find_all("match-clients")
            destinations = self._listeners.evaluate(view.find("match-destinations"))
            if destinations.possible - destinations.certain:
                yield "`match-destinations`"
            if Scope((view,)).is_true("match-recursive-only"):
                yield "`match-recursive-only`"
        for option in lists:
            yield from (
                f"`{text}` in {option.words[0]}" for text in self._acls.evaluate(option.block).unknown
            )

    def undecided_finding(self, kind: str, requests: Access) -> Finding:
        """Report that some of `possible_clients` are refused."""
        conditions = " or ".join(dict.fromkeys(self._undecidable_conditions()))
        return Finding(
            Consequence.REFUSED,
            f"{kind} {requests.summary()} are now refused, because Aspen can't evaluate {conditions}",
        )

    def _view_findings(self) -> Iterator[Finding]:
        if self._will_be_merged:
            return
        if undecided := self.possible_clients - self.clients:
            yield self.undecided_finding("requests", undecided)
        for view in self._views:
            if view is not self._view:
                yield Finding(
                    Consequence.NOTE,
                    f"view {view.value} was not moved (zones: {len(view.find_all('zone'))}), because --view "
                    f"selects another. Its clients have no access to the zones of view {self.name}",
                )

    def allows_updates_with(self, key: str) -> bool:
        return any(zone.access.updates.needs_key(key) for zone in self.zones)

    def recursion_access(self) -> Access:
        """Return the queries for which the view resolves names outside its zones."""
        return self.clients & self._acls.evaluate(self._recursion_acl().block).certain

    def recursion_clients(self) -> Addresses:
        """Return the addresses that get recursion without a key."""
        return self.recursion_access().unsigned

    def _recursion_acl(self) -> Statement:
        if not self._scope.is_true("recursion", default=True):
            return Statement()
        options = (self._scope.find(keyword) for keyword in _RECURSION_ACLS)
        return next(filter(None, options), _DEFAULT_RECURSION_ACL)

    def loss_of_recursion(self) -> Consequence:
        """Return what it means that the view's resolver stays behind. Its own machine can keep using it."""
        own_machine = LOOPBACK | self.host.builtin_acls.get("localhost", NOWHERE)
        # Where they are unknown, `localnets` may contain other machines, but `localhost` can't.
        acls = AclEvaluator(self._configuration, {"localhost": LOOPBACK, **self.host.builtin_acls})
        clients = (
            self.possible_clients.unsigned & acls.evaluate(self._recursion_acl().block).possible.unsigned
        )
        return Consequence.NOT_MOVED if clients - own_machine else Consequence.NOTE

    def forwarders(self) -> list[str]:
        """Return the resolvers to which the view forwards queries, as `ADDRESS:PORT`."""
        return server_addresses(self._scope.find("forwarders") or Statement(), self._port)

    # --- access -------------------------------------------------------------------------------

    def _allowed(self, option: Statement | None, default: Access, findings: list[Finding]) -> Access:
        """Return the requests that an option certainly allows."""
        if option is None:
            return default
        match = self._acls.evaluate(option.block)
        if option.words[1:] not in ((), ("transport", "tcp")):
            reason = f"`{' '.join(option.words)}` has no equivalent"
            return self._certain(match._replace(certain=NOBODY), reason, findings)
        reason = f"{option.words[0]} depends on `{'`, `'.join(match.unknown)}`, which can't be evaluated here"
        return self._certain(match, reason, findings)

    def _certain(self, match: Match, reason: str, findings: list[Finding]) -> Access:
        """Return the requests that certainly match, and report those that only may."""
        if undecided := (match.possible - match.certain) & self.possible_clients:
            findings.append(
                Finding(Consequence.REFUSED, f"{reason}, so it now refuses requests {undecided.summary()}")
            )
        return match.certain

    def _read_access(self, zone: ZoneDescription, scope: Scope) -> ZoneAccess:
        """Return the queries and transfers that the zone's options allow."""
        findings = zone.findings
        queries = self._allowed(scope.find("allow-query"), EVERYONE, findings)
        destinations = self._listeners.evaluate(scope.find("allow-query-on"))
        queries &= self._certain(destinations, "allow-query-on has no equivalent", findings)
        is_open_by_default = self.host.version < _CLOSED_TRANSFERS_SINCE
        default = EVERYONE if is_open_by_default else NOBODY
        return ZoneAccess(queries, self._allowed(scope.find("allow-transfer"), default, findings))

    def _catalog_findings(self) -> Iterator[Finding]:
        if option := self._scope.find("catalog-zones"):
            inherited = self._read_access(ZoneDescription(ROOT), self._scope).limited_to(self.clients)
            yield from catalog_findings(option, inherited.queries, has_views=self.has_views)

    def _find_credentials(self, zone: BindZone) -> None:
        """Find out how we can read the zone from the running server."""
        description = zone.description
        queries, transfers, _ = zone.access
        credentials = dict.fromkeys((None, *transfers.keys(), *queries.keys()))
        description.credentials = tuple(filter(self._reaches_view, credentials))
        zone.is_visible = self._admits_us(queries, description) or self._admits_us(transfers, description)
        description.reference = "server" if zone.is_visible else "files"

    def _admits_us(self, access: Access, zone: ZoneDescription) -> bool:
        address = self.host.client_address
        return address is not None and any(address in access.addresses(key) for key in zone.credentials)

    def _reaches_view(self, key: str | None) -> bool:
        """Return True if BIND answers our requests from the selected view when they use this key."""
        address = self.host.client_address
        return not self.has_views or (address is not None and address in self.clients.addresses(key))

    def _read_updates(self, bind_zone: BindZone) -> UpdatePolicy:
        """Set who may update, and return what each key may change. BIND also applies `allow-query`."""
        zone = bind_zone.description
        queries = bind_zone.access.queries
        statement = bind_zone.scope.find("update-policy")
        if statement is None:
            allowed = self._allowed(bind_zone.scope.find("allow-update"), NOBODY, zone.findings)
            policy = UpdatePolicy.unrestricted(zone.apex, (queries & allowed).keys())
        else:
            policy = read_policy(zone.apex, statement, self.server.keys, is_public=not ~queries)
            allowed = Access(by_key=dict.fromkeys(policy.listed_keys, EVERYWHERE))
        bind_zone.own_access = bind_zone.own_access._replace(updates=bind_zone.own_access.queries & allowed)
        return policy

    def _set_updates(self, bind_zone: BindZone, policy: UpdatePolicy) -> None:
        zone = bind_zone.description
        zone.findings += policy.findings
        bind_zone.update_policy = policy
        updates = bind_zone.own_access.updates & self.clients
        updates &= Access(updates.unsigned, dict.fromkeys(policy.listed_keys, EVERYWHERE))
        bind_zone.access = bind_zone.access._replace(updates=updates)
        if updates.unsigned:
            zone.findings += policy.foreign_rule_findings(self.server.keys.values())
        self_rules = {name: bounded(rules, name, zone.findings) for name, rules in policy.self_rules.items()}
        zone.settings = replace(zone.settings, **self_rules)

    # --- zones --------------------------------------------------------------------------------

    def _translate_zones(self) -> None:
        updates = []
        for statement in self._view.find_all("zone"):
            name = absolute_name(statement.value)
            scope = self._zone_scope(statement)
            zone_type = scope.choice("type")
            if zone_type == "hint" or name in _RESOLVER_ZONES:
                continue
            if zone_type in FORWARDING_TYPES and _is_class_in(statement):
                self._translate_forward(name, scope.blocks[0])
                continue
            if zone_type not in (*_PRIMARY, *_SECONDARY) or not _is_class_in(statement):
                kind = " ".join((*statement.words[2:], zone_type))
                self.server.findings.append(
                    Finding(Consequence.NOT_MOVED, f"{name} was not moved, because Aspen has no {kind} zones")
                )
                continue
            zone = ZoneDescription(name_from_text(name))
            access = self._read_access(zone, scope)
            bind_zone = BindZone(zone, _zone_files(scope), scope, access.limited_to(self.clients), access)
            self._find_credentials(bind_zone)
            if zone_type in _PRIMARY:
                updates.append((bind_zone, self._read_updates(bind_zone)))
            else:
                self._translate_secondary(zone, scope)
            self._translate_other_options(zone, scope)
            zone.findings += ignored_options(scope.blocks[:1])
            self.zones.append(self._with_notify(bind_zone))
            self.server.zones.append(zone)
        for key, rules in assign_rules([policy for _, policy in updates]).items():
            self.server.keys[key].update_rules = rules
        for bind_zone, policy in updates:
            self._set_updates(bind_zone, policy)
        for bind_zone in self.zones:
            # Merging replaces these lists, and reports what the merged ones can't express.
            findings = [] if self._will_be_merged else bind_zone.description.findings
            bind_zone.access.apply_to(bind_zone.description, findings)
            if not self._will_be_merged and not bind_zone.description.error:
                bind_zone.description.error = query_acl_error(bind_zone.access.queries)

    def _translate_forward(self, name: str, zone: Statement) -> None:
        try:
            if self.has_views and not self._will_be_merged:
                raise InputError("with --view, its forwarding rule would apply to the other views too")
            if self.has_views and not self._scope.is_true("recursion", default=True):
                raise InputError("BIND doesn't use it without recursion")
            clients = self.recursion_clients() or self.clients.unsigned
            self.server.forwards.append(translate_forward(name, zone, self._port, self._acls, clients))
        except InputError as error:
            self.server.findings.append(
                Finding(Consequence.NOT_MOVED, f"{name} was not moved, because {error}")
            )

    def _zone_scope(self, statement: Statement) -> Scope:
        in_view = statement.find("in-view")
        if in_view is None:
            return Scope((statement, *self._scope.blocks))
        name = absolute_name(statement.value)
        for view in (view for view in self._views if view.value == in_view.value):
            for original in view.find_all("zone"):
                if absolute_name(original.value) == name:
                    return Scope((original, view, self._options))
        raise ConfigError(f"the zone {name} is not defined in view {in_view.value}")

    def _translate_secondary(self, zone: ZoneDescription, scope: Scope) -> None:
        primaries = scope.blocks[0].find(*_SERVER_LISTS) or Statement()
        zone.primaries = tuple(self._targets(primaries, zone.findings))
        if not zone.primaries:
            zone.error = "none of its primaries can be used"
        zone.is_signed_by_server = _zone_files(scope).inline_signing is not False
        for keyword, reason in _UNSUPPORTED_ZONE_OPTIONS.items():
            option = scope.find(keyword)
            if option is not None and self._acls.evaluate(option.block).possible:
                zone.findings.append(Finding(Consequence.REFUSED, f"{keyword}: {reason}"))

    def _translate_other_options(self, zone: ZoneDescription, scope: Scope) -> None:
        if (scope.blocks[0].find("forwarders") or Statement()).block:
            zone.findings.append(
                Finding(
                    Consequence.DIFFERENT_ANSWERS,
                    "forwarders: give each delegated subdomain a rule with `aspen forward set`",
                )
            )
        order = scope.find("rrset-order")
        is_fixed = order is not None and all(
            rule.words[-1].lower() in ("none", "fixed") for rule in order.block
        )
        zone.settings = replace(zone.settings, rotate_addresses=not is_fixed)
        for policy in self._configuration.find_all("dnssec-policy"):
            keys = (policy.find("keys") or Statement()).block
            has_lifetime = any(key.argument("lifetime") not in (None, "unlimited", "0") for key in keys)
            if has_lifetime and policy.value == scope.value("dnssec-policy"):
                zone.findings.append(
                    Finding(
                        Consequence.NOTE,
                        f"the key lifetimes of dnssec-policy {policy.value}: set them with `aspen zone "
                        "secure`",
                    )
                )

    # --- primaries and secondaries ------------------------------------------------------------

    def _targets(self, servers: Statement, findings: list[Finding]) -> list[str]:
        """Return the servers in a list. It may name other lists, which inherit its port and its key."""
        expanded: set[tuple[str, int, str | None]] = set()

        def leave_out(name: str, reason: str) -> None:
            message = f"the server {name} was left out, because {reason}"
            findings.append(Finding(Consequence.DIFFERENT_ANSWERS, message))

        def expand(servers: Statement, port: int, key: str | None, depth: int) -> Iterator[str]:
            if depth > MIGRATE_NESTING_DEPTH:
                raise ConfigError(f"the server list {servers.value} refers to itself")
            for entry in servers.block:
                name = entry.words[0]
                entry_port = int(entry.argument("port") or servers.argument("port") or port)
                entry_key = entry.argument("key") or key
                named = self._server_lists.get(name.lower())
                if entry.argument("tls") not in (None, "none"):
                    leave_out(name, "it is reached over TLS")
                elif "%" in name:
                    leave_out(name, "its address is link-local")
                elif named is None:
                    yield self._target(name, entry_port, entry_key)
                elif (name, entry_port, entry_key) not in expanded:
                    yield from expand(named, entry_port, entry_key, depth + 1)
                    expanded.add((name, entry_port, entry_key))

        return list(dict.fromkeys(expand(servers, self._port, key=None, depth=0)))

    def _target(self, address: str, port: int, key: str | None = None) -> str:
        """Format a target. Without a key of its own, it gets the key of the closest `server` statement."""
        peers = [peer for peer in self._peers if address in Addresses.parse(peer.value)]
        if key is None and peers:
            closest = max(peers, key=lambda peer: int(peer.value.partition("/")[2] or 128))
            key = Scope((closest,)).value("keys") or None
        return format_target(str(ip_address(address)), port, key and absolute_name(key))

    def _with_notify(self, zone: BindZone) -> BindZone:
        mode = zone.scope.choice("notify", "yes")
        is_primary_only = mode in ("primary-only", "master-only")
        if mode not in _DISABLED and not (is_primary_only and zone.description.primaries):
            also_notify = zone.scope.find("also-notify") or Statement()
            zone.also_notify = self._targets(also_notify, zone.description.findings)
            zone.notifies_name_servers = mode != "explicit"
        return zone

    @staticmethod
    def notified_hosts(zone: BindZone) -> list[bytes]:
        """Return the name servers that BIND notifies implicitly. The zone must have its records."""
        if not zone.notifies_name_servers:
            return []
        primary = (
            None if zone.scope.is_true("notify-to-soa") else content.primary_name_server(zone.description)
        )
        return [host for host in content.name_servers(zone.description) if host != primary]

    def set_notify(self, zone: BindZone, addresses: Mapping[bytes, Sequence[str]]) -> None:
        """Make all NOTIFY targets explicit. Like BIND, skip the name servers that are BIND itself."""
        description = zone.description
        explicit = {target.partition("#")[0] for target in zone.also_notify}
        implicit = [
            self._target(address, self._port)
            for address in content.addresses_of(self.notified_hosts(zone), addresses, description.findings)
            if not self._is_own(address) and format_target(address, self._port) not in explicit
        ]
        notify = bounded([*zone.also_notify, *implicit], "notify", description.findings)
        description.settings = replace(description.settings, notify=notify)

    def _is_own(self, address: str) -> bool:
        """Return True if a NOTIFY to this address would reach the old server itself."""
        if (address, self._port) == self.host.address:
            return True
        interfaces = self.host.builtin_acls.get("localhost", NOWHERE)
        listeners = self._listeners.endpoints
        return any(port == self._port and address in addresses & interfaces for addresses, port in listeners)

    # --- the server ---------------------------------------------------------------------------

    def _drop_control_keys(self) -> None:
        """Leave out the keys that only `rndc` uses."""
        used = {name for zone in self.server.zones for name in key_names(zone)}
        channels = [channel for block in self._configuration.find_all("controls") for channel in block.block]
        # The block of a channel has the elements of both its `allow` list and its `keys` list.
        names = {element.words[0] for channel in channels for element in channel.block if element.words}
        for key in list(self.server.keys):
            if key not in used and any(
                key == name.lower().removesuffix(".") + "." for name in (*names, "rndc-key")
            ):
                del self.server.keys[key]


def _is_class_in(statement: Statement) -> bool:
    return all(word.upper() == "IN" for word in statement.words[2:])


def _zone_files(scope: Scope) -> ZoneFiles:
    directory = PurePath(scope.value("directory", "."))
    file = scope.value("file")
    default_format = "text" if scope.choice("type") in _PRIMARY else "raw"
    has_policy = scope.value("dnssec-policy", "none") != "none"
    inline_signing = scope.find("inline-signing")
    default_inline_signing = None if has_policy else False
    return ZoneFiles(
        directory,
        directory / file if file else None,
        scope.choice("masterfile-format", default_format),
        directory / scope.value("journal", f"{file}.jnl"),
        directory / scope.value("key-directory", "."),
        default_inline_signing if inline_signing is None else inline_signing.is_true,
    )
