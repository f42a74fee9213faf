"""A random walk over the operations on a parent zone, its child, a private zone, and two variants of each.

A step applies an operation to the model, asks the node for a dry run, and then performs the operation through
one of the interfaces. All three must agree. The leader's ALIAS task runs next, and then everything that users
can read is compared with the model. Each step is printed, so a failure shows what led to it.
"""

import random
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack
from copy import deepcopy
from pathlib import Path
from typing import Any

import pytest

from tests.support.cli.runner import aspen
from tests.support.node_handle import quiet_handle
from tests.support.real_node import node_in_thread
from tests.support.state.zone_helpers import add_tsig_key, follow_aliases
from tests.zones.zone_model import access
from tests.zones.zone_model.access import OFFICE, Access
from tests.zones.zone_model.dns_checks import DnsObserver, address_for
from tests.zones.zone_model.formats import read_export, read_rrsets, write_file
from tests.zones.zone_model.generator import NAMES, TYPES, Generator, name_server
from tests.zones.zone_model.interfaces import (
    CommandLine,
    DynamicUpdates,
    Embedded,
    Http,
    PowerDns,
    Target,
    key_name,
    request,
)
from tests.zones.zone_model.model import (
    ADDRESSES,
    VIEWS,
    Change,
    Content,
    Entry,
    Rejected,
    Zone,
    put,
    rrset,
)

PARENT = "example.org"
CHILD = "sub.example.org"
DELEGATION = {("sub", "NS"): rrset(300, f"ns1.{CHILD}."), ("ns1.sub", "A"): rrset(300, "192.0.2.53")}
_KEYS = [key_name(view) for view in ("", *VIEWS)]
_QUESTIONS = [(name, rrtype) for name in (*NAMES, "b.www") for rrtype in (*ADDRESSES, "TXT", "CNAME")]
_QUESTIONS_PER_CHECK = 3
_NSEC3PARAMS = ("", "", "1 0 0 -", "1 0 2 ab12")
"""Half of the choices stand for NSEC."""


class Walk(ExitStack):
    def __init__(self, folder: Path, seed: int, resolver: str, rule_server: str) -> None:
        super().__init__()
        self._resolver = resolver
        self._rule_server = rule_server
        self._access = Access()
        self.performed = Counter[str]()
        """The number of successful operations of each interface."""
        self._folder = folder
        self._rng = random.Random(seed)
        self._generator = Generator(self._rng)
        self._zones: dict[str, Zone] = {}
        self._deleted: dict[str, Zone] = {}
        self._exports: dict[Target, list[str]] = {}
        self._backup: tuple[dict[str, Zone], dict[str, Zone], Access] | None = None
        self._step = 0

    def run(self, rounds: int, *, starts_signed: bool) -> None:
        self._start_node(self._folder / "node")
        for name in _KEYS:
            self._handle.run(add_tsig_key(self._handle, name))
        for view in VIEWS:
            request(self._handle, "PUT", f"/v1/views/{view}", {"keys": [key_name(view)]})
        self._create(Target(PARENT))
        if starts_signed:
            self._sign(self._zones[PARENT], nsec3param="")
        self._check(PARENT)
        for _ in range(rounds):
            for operation in self._shuffled_operations():
                zone = self._rng.choice((PARENT, PARENT, CHILD, OFFICE))
                if operation in (self._restrict, self._change_access):
                    zone = OFFICE
                signed_zones = [name for name, each in self._zones.items() if each.is_signed]
                if operation == self._switch_denial and signed_zones:
                    zone = self._rng.choice(signed_zones)
                (view,) = self._rng.choices(("", *VIEWS), weights=(2, 2, 1))
                if zone not in self._zones:
                    self._take_step(self._bring_back, Target(zone))
                self._take_step(operation, Target(zone, view))

    def _take_step(self, operation: Callable[[Target], None], target: Target) -> None:
        self._step += 1
        operation(target)
        if operation in (
            self._bring_back,
            self._delete,
            self._toggle_signing,
            self._switch_denial,
            self._back_up_or_restore,
        ):
            self._check(PARENT, CHILD, OFFICE)
        else:
            self._check(target.zone)

    def _shuffled_operations(self) -> list[Callable[[Target], None]]:
        """Return the operations of one round, which has every kind."""
        counts = {
            self._change: 18,
            self._patch: 6,
            self._update: 7,
            self._change_many: 1,
            self._reset: 2,
            self._import: 5,
            self._import_export: 2,
            self._undo: 9,
            self._delete: 3,
            self._toggle_signing: 2,
            self._switch_denial: 3,
            self._restrict: 3,
            self._change_access: 3,
            self._back_up_or_restore: 2,
        }
        return self._rng.sample(list(counts), counts=counts.values(), k=sum(counts.values()))

    def _start_node(self, folder: Path, **settings: Any) -> None:
        forwarding = {"forward_for": list(access.CLIENTS), "resolvers": [self._resolver]}
        running = self.enter_context(node_in_thread(folder, dns=forwarding, **settings))
        self._handle = handle = running.run(quiet_handle(running.node))
        self._http = Http(handle)
        self._dry_run = Http(handle, dry_run=True)
        self._embedded = Embedded(handle)
        self._cli = CommandLine(handle, self._folder)
        self._powerdns = PowerDns(handle)
        self._updates = DynamicUpdates(handle)
        self._observers: dict[Target, DnsObserver] = {}

    def _interface(self, *others: Any) -> Any:
        return self._rng.choice((self._http, self._cli, *others))

    # --- operations ---------------------------------------------------------------------------

    def _shown(self, target: Target) -> Content:
        return self._zones[target.zone].shown(target.view) if target.zone in self._zones else Content()

    def _batch(self, target: Target, size: int, accepts: Callable[[Change], bool] = bool) -> list[Change]:
        changes: dict[object, Change] = {}
        while len(changes) < size:
            change = self._generator.change(target.zone, self._shown(target))
            if accepts(change):
                changes[change.name] = change
        return list(changes.values())

    def _change(self, target: Target) -> None:
        interface = self._interface(self._embedded)
        changes = self._batch(target, 1 if interface is self._cli else self._rng.randint(1, 3))
        if interface is not self._cli and changes[0].op == "set" and self._rng.random() < 0.3:
            changes.insert(0, Change("delete", changes[0].name))
        self._send_changes(interface, target, changes)

    def _change_many(self, target: Target) -> None:
        self._send_changes(self._http, target, self._generator.large_batch())
        self._check(target.zone)
        self._send_changes(self._embedded, target, self._generator.large_batch())

    def _patch(self, target: Target) -> None:
        def is_patch(change: Change) -> bool:
            if change.type in ADDRESSES and change.name in self._shown(target).aliased():
                return False  # This API doesn't show the addresses of an ALIAS.
            return change.op == "set" or (change.type is not None and not change.data)

        self._send_changes(self._powerdns, target, self._batch(target, self._rng.randint(1, 3), is_patch))

    def _send_changes(self, interface: Any, target: Target, changes: list[Change]) -> None:
        self._perform(lambda zone: zone.change(target.view, changes), interface, "change", target, changes)

    def _update(self, target: Target) -> None:
        def is_update(change: Change) -> bool:
            return change.type != "ALIAS" and change.comment is None

        views = self._zones[target.zone].views
        if views:
            target = target._replace(view=self._rng.choice(views))
        self._updates.view = target.view
        if views == (target.view,) and target.view not in self._http.variants(target):
            target = Target(target.zone)  # The zone's only view needs no variant.
        changes = self._batch(target, self._rng.randint(1, 3), is_update)
        self._perform(
            lambda zone: zone.update(target.view, changes), self._updates, "change", target, changes
        )

    def _reset(self, target: Target) -> None:
        target = target._replace(view=target.view or VIEWS[0])
        name = self._rng.choice(NAMES)
        rrtype = self._rng.choice((None, None, *TYPES))
        interface = self._interface(self._embedded)
        changes = [Change("reset", name, rrtype)]
        self._perform(
            lambda zone: zone.reset(target.view, name, rrtype), interface, "change", target, changes
        )

    def _import(self, target: Target) -> None:
        if target.view and self._rng.random() < 0.5:
            file = self._generator.differences(target.zone)
        else:
            file = self._generator.file(target.zone)
            file.records |= name_server(target.zone).records | _delegation_in(self._shown(target))
        # The PowerDNS API never keeps an ALIAS that the file lacks, which no dry run would predict.
        is_same_in_powerdns = file.aliased() and not target.view
        interface = self._interface(self._embedded, *([self._powerdns] if is_same_in_powerdns else []))
        self._perform(lambda zone: zone.load(target.view, file), interface, "load", target, write_file(file))

    def _import_export(self, target: Target) -> None:
        """Import one of the latest exports."""
        delegation = _delegation_in(self._shown(target))
        files = [(text, read_export(text, target.zone)) for text in self._exports[target][-10:]]
        text, file = self._rng.choice([each for each in files if _delegation_in(each[1]) == delegation])
        # An import ties a new comment to its record, which the model ignores. A unique text makes that safe.
        for _, comment in file.comments.items() - self._shown(target).comments.items():
            text = text.replace(f"; {comment}", f"; step {self._step}: {comment}")
        file = read_export(text, target.zone)
        interface = self._interface(self._embedded)
        self._perform(lambda zone: zone.load(target.view, file), interface, "load", target, text)

    def _undo(self, target: Target) -> None:
        entries = self._zones[target.zone].history[target.view]
        if not entries:
            self._change(target)
            return
        number = self._rng.choice(entries[-3:]).number
        since = self._rng.random() < 0.3

        def undo(zone: Zone) -> None:
            zone.undo(target.view, number, since=since)

        self._perform(undo, self._interface(), "undo", target, number, since)

    def _delete(self, target: Target) -> None:
        interface = self._interface(self._embedded, self._powerdns)
        if target.view and self._zones[target.zone].layers[target.view] != Content():
            self._perform(lambda zone: put(zone.layers, target.view, Content()), interface, "delete", target)
            return
        self._deleted[target.zone] = zone = self._zones[target.zone]
        self._replace_zone(None, interface, "delete", Target(target.zone))
        self._observers = {key: each for key, each in self._observers.items() if key.zone != target.zone}
        zone.took_delegation = (
            zone.owns_delegation and PARENT in self._zones and self._zones[PARENT].is_signed
        )
        zone.owns_delegation = False
        if zone.took_delegation:
            for key in DELEGATION:
                self._zones[PARENT].layers[""].remove(*key)

    def _bring_back(self, target: Target) -> None:
        deleted = self._deleted.pop(target.zone, None)
        if deleted is not None and self._rng.random() < 0.7:
            self._replace_zone(
                deleted, self._interface(), "undo", target, self._http.latest_change(target), False
            )
            if deleted.took_delegation and PARENT in self._zones:
                self._add_delegation()
        else:
            self._create(target)
        self._delegate()

    def _create(self, target: Target) -> None:
        file = self._generator.file(target.zone, may_be_invalid=False)
        file.records |= name_server(target.zone).records
        zone = Zone(target.zone)
        zone.load("", file)
        self._forget_private_exports()
        interface = self._interface(self._embedded, self._powerdns)
        self._replace_zone(zone, interface, "create", target, write_file(file))
        self._http.send("PATCH", target.zone, {"settings": {"transfer_keys": _KEYS, "update_keys": _KEYS}})

    def _restrict(self, target: Target) -> None:
        zone = self._zones[target.zone]
        zone.views = tuple(self._rng.sample(VIEWS, self._rng.choice((0, 1, 1, 2))))
        zone.query_acl = self._rng.choice(access.QUERY_ACLS)
        self._call(self._interface(self._embedded), "restrict", Target(zone.name), zone.views, zone.query_acl)
        self._forget_private_exports()

    def _forget_private_exports(self) -> None:
        """They can't be imported once the zone has another audience."""
        self._exports = {target: texts for target, texts in self._exports.items() if target.zone != OFFICE}

    def _change_access(self, target: Target) -> None:
        """Give each view new networks, and add or delete a forwarding rule."""
        for view, (widest, *others) in access.NETWORKS.items():
            networks = (widest, *self._rng.sample(others, self._rng.randint(0, len(others))))
            self._access.networks[view] = networks
            request(self._handle, "PATCH", f"/v1/views/{view}?publish=true", {"networks": networks})
        suffix, view = self._rng.choice(
            [(self._rng.choice(access.SUFFIXES), target.view), *sorted(self._access.rules)]
        )
        if (suffix, view) in self._access.rules:
            request(self._handle, "DELETE", f"/v1/forwards?suffix={suffix}&view={view}")
        else:
            self._cli.run(
                "forward", "set", suffix, "--to", self._rule_server, *(["--view", view] if view else [])
            )
        self._access.rules ^= {(suffix, view)}
        print(self._step, self._access)

    def _toggle_signing(self, target: Target) -> None:
        zone = self._zones[target.zone]
        if zone.is_signed:
            self._call(self._interface(), "unsign", Target(target.zone))
            zone.is_signed = False
            self._delegate()
        else:
            self._sign(zone, self._rng.choice(_NSEC3PARAMS))

    def _switch_denial(self, target: Target) -> None:
        """Give a zone the other kind of chain, or other parameters. An unsigned zone gets NSEC first."""
        zone = self._zones[target.zone]
        if not zone.is_signed:
            self._sign(zone, nsec3param="")
            self._check(zone.name)
        others = [each for each in _NSEC3PARAMS if each != zone.nsec3param]
        self._sign(zone, self._rng.choice(others))

    def _sign(self, zone: Zone, nsec3param: str) -> None:
        self._call(self._interface(self._powerdns), "sign", Target(zone.name), nsec3param)
        zone.is_signed = True
        zone.nsec3param = nsec3param
        self._delegate()

    def _delegate(self) -> None:
        if self._zones.keys() >= {PARENT, CHILD} and self._zones[PARENT].is_signed:
            self._add_delegation()

    def _add_delegation(self) -> None:
        parent = self._zones[PARENT].layers[""]
        self._zones[CHILD].owns_delegation |= not _delegation_in(parent)
        parent.records |= DELEGATION

    def _back_up_or_restore(self, _: Target) -> None:
        """Take a backup or, if there is one, continue with a new node that is restored from it."""
        file = self._folder / "backup"
        print(self._step, "back up" if self._backup is None else "restore")
        if self._backup is None:
            self._cli.run("cluster", "backup", file)
            self._backup = (_copies(self._zones), _copies(self._deleted), deepcopy(self._access))
            return
        self.close()
        folder = self._folder / f"restored-{self._step}"
        aspen("cluster", "restore", file, "--data-dir", folder, "--node-id", 1)
        file.unlink()
        self._start_node(folder, init=False)
        # The leader's first renewal moves the serials of signed zones past the lost ones.
        node = self._handle.node
        self._handle.run(node.dnssec.renewal.run(node.clock.wall_ms(), 0))
        self._zones, self._deleted, self._access = self._backup
        self._forget_private_exports()
        self._backup = None

    # --- comparisons --------------------------------------------------------------------------

    def _call(self, interface: Any, method: str, target: Target, *arguments: Any) -> None:
        print(self._step, type(interface).__name__, method, target, *arguments)
        getattr(interface, method)(target, *arguments)
        self.performed[type(interface).__name__] += 1

    def _perform(
        self, predict: Callable[[Zone], None], interface: Any, method: str, target: Target, *arguments: Any
    ) -> None:
        """Change an existing zone or variant. `predict` makes the same change to the model."""
        old = self._zones[target.zone]
        new = old.copy()
        try:
            predict(new)
        except Rejected:
            self._check_rejection(interface, method, target, *arguments)
            return
        previous_number = self._http.latest_change(target)
        self._replace_zone(new, interface, method, target, *arguments)
        entry = Entry(
            self._http.latest_change(target), old.layers[target.view], new.layers[target.view].copy()
        )
        if entry.number != previous_number:
            new.history[target.view].append(entry)
        else:
            assert entry.before.without_alias_addresses() == entry.after.without_alias_addresses()

    def _check_rejection(self, interface: Any, method: str, target: Target, *arguments: Any) -> None:
        with pytest.raises(Rejected):
            self._call(interface, method, target, *arguments)
        if interface is self._updates:
            deleted_names = {change.name for change in arguments[0] if change.type is None}
            if deleted_names & self._shown(target).aliased():
                return  # The other interfaces delete the ALIAS with its name, so they may accept this.
        errors = set()
        for other in (self._http, self._dry_run, self._embedded):
            if hasattr(other, method):
                with pytest.raises(Rejected) as rejection:
                    getattr(other, method)(target, *arguments)
                errors.add(rejection.value.args)
        assert len(errors) == 1, errors
        print("rejected:", *errors)

    def _replace_zone(
        self, new: Zone | None, interface: Any, method: str, target: Target, *arguments: Any
    ) -> None:
        """Perform an operation whose result must be `new`, and compare its dry run with that."""
        before = self._shown(target).without_alias_addresses()
        put(self._zones, target.zone, new)
        after = self._shown(target).without_alias_addresses()
        if interface is self._updates:  # RFC 2136 has no dry run, and its rules differ from those of a batch.
            self._call(interface, method, target, *arguments)
            return
        try:
            differences = getattr(self._dry_run, method)(target, *arguments)["rrsets"]
        finally:
            self._call(interface, method, target, *arguments)
        removed = read_rrsets(filter(None, (each["before"] for each in differences)), target.zone)
        added = read_rrsets(filter(None, (each["after"] for each in differences)), target.zone)
        assert removed == _subtract(before, after)
        assert added == _subtract(after, before)

    def _check(self, *zone_names: str) -> None:
        self._handle.run(follow_aliases(self._handle))
        listed = request(self._handle, "GET", "/v1/zones").json["zones"]
        assert {each["name"] for each in listed} == {f"{name}." for name in self._zones}
        for zone in filter(None, map(self._zones.get, zone_names)):
            zone.follow_aliases()
            for view in zone.layers:
                target = Target(zone.name, view)
                self._check_listings(target, zone.shown(view))
                self._check_dns(target, zone)
        for client in access.CLIENTS if OFFICE in zone_names else ():
            answer = address_for(self._handle.dns_address, access.PROBED_NAME, client)
            assert answer == self._access.answer(self._zones.get(OFFICE), client), client

    def _check_listings(self, target: Target, shown: Content) -> None:
        rrsets = self._http.rrsets(target)
        assert read_rrsets(rrsets, target.zone) == shown, target
        assert _common_fields(self._embedded.rrsets(target)) == _common_fields(rrsets), target
        assert self._powerdns.content(target) == shown.without_alias_addresses(), target
        export = self._http.export(target)
        assert read_export(export, target.zone) == shown, target
        assert self._embedded.export(target) == export
        self._exports.setdefault(target, []).append(export)

    def _check_dns(self, target: Target, zone: Zone) -> None:
        observer = self._observers.setdefault(target, DnsObserver(self._handle.dns_address, target))
        if not zone.exists_in(target.view):
            observer.check_absence()
            return
        served = zone.shown(target.view).served()
        served = observer.check_transfers(
            served, zone.spare_placeholders(target.view), is_signed=zone.is_signed, nsec3param=zone.nsec3param
        )
        for name, rrtype in self._rng.sample(_QUESTIONS, _QUESTIONS_PER_CHECK):
            observer.check_answer(served, name, rrtype, is_signed=zone.is_signed)


def _copies(zones: dict[str, Zone]) -> dict[str, Zone]:
    return {name: zone.copy() for name, zone in zones.items()}


def _delegation_in(content: Content) -> dict:
    return {key: records for key, records in content.records.items() if key in DELEGATION}


def _subtract(content: Content, other: Content) -> Content:
    records = content.records.items() - other.records.items()
    return Content(dict(records), dict(content.comments.items() - other.comments.items()))


def _common_fields(rrsets: list[dict[str, Any]]) -> list[tuple]:
    """Omit what only the HTTP API lists: how a variant differs from its zone."""
    return [
        (each["name"], each["type"], each["ttl"], each["data"], each.get("comments", []))
        for each in rrsets
        if each["data"] or each.get("comments")
    ]
