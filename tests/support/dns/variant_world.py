"""A `SignedWorld` with variants, and a naive model against which it checks what their views show."""

import random
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

import dns.dnssec

from aspen.dns.answer.zone_check import check_signatures
from aspen.dns.dnssec.chains import denial_chain, find_link
from aspen.dns.dnssec.records import RRSIG, original_ttl, type_covered
from aspen.dns.wire.message import CNAME, DNAME, NS, SOA, A
from aspen.dns.wire.name import name_from_text
from aspen.dns.zones.rules import ZoneRecord
from aspen.dns.zones.variant_name import ZoneName
from aspen.dns.zones.variants import ABSENT, skip_below_dnames
from aspen.dns.zones.zone import NO_DATA, NO_NAME, Node, canonical_order
from aspen.dns.zones.zone_file import write_zone_file
from aspen.errors import ZoneError
from aspen.operations.zone_data import ChangeChannel
from aspen.state.settings import SettingPut
from aspen.state.zones.commands import Author
from aspen.state.zones.history import ZoneHistory
from aspen.state.zones.variant_reader import VariantZone
from aspen.zones.history.undo import undo
from tests.support.dns.signed_world import APEX, ZONE, SignedWorld, master_file, run, stored_dnssec

VIEWS = ("red", "blue")
HASH_OF_A = dns.dnssec.nsec3_hash(f"a.{ZONE}.", salt=None, iterations=0, algorithm=1).lower()
"""A name that is also the owner of an NSEC3 record (RFC 5155 §7.2.8)."""
LABELS = ("@", "a", "b", "*", "a.a", "b.a", "a.b", "x.a.b", "*.b", "z", HASH_OF_A)
OWNERS = {label: APEX if label == "@" else name_from_text(f"{label}.{ZONE}") for label in LABELS}
DATA = {
    "A": ("192.0.2.1", "192.0.2.2"),
    "TXT": ("one", "two"),
    "CNAME": ("ns1", "z"),
    "NS": ("ns1", "ns.example.net."),
    "DNAME": ("example.net.",),
}
Nodes = dict[bytes, dict[int, Any]]


class VariantWorld(SignedWorld):
    def add_views(self) -> None:
        for view in VIEWS:
            self.apply(SettingPut(f"view/{view}", b"{}"))

    @contextmanager
    def in_view(self, view: str) -> Iterator[None]:
        """Make `change`, `bring_in` and `delete` apply to a variant, and give them a history."""
        editor = self._editor
        self._editor = editor.on_behalf_of(Author("a test", ChangeChannel.PYTHON))
        self._view = view
        try:
            yield
        finally:
            self._editor = editor
            self._view = ""

    def variant(self, view: str) -> VariantZone:
        return VariantZone(self._zone(), view)

    def stored(self, view: str) -> Nodes:
        return dict(self.variant(view).own.walk_annotated())

    def shown(self, view: str) -> Nodes:
        """Return the records of a view, or of the zone, without the SOA."""
        nodes = {owner: dict(node) for owner, node in self.variant(view).walk()}
        del nodes[APEX][SOA]
        return nodes

    def transferred(self, view: str) -> set[ZoneRecord]:
        return {
            ZoneRecord(owner, rrtype, original_ttl(rdata) if rrtype == RRSIG else rrset.ttl, rdata)
            for owner, node in self.variant(view).walk_served()
            for rrtype, rrset in node.items()
            for rdata in rrset.rdatas
        }

    def export(self, view: str, *, differences: bool = False) -> str:
        zone = self.variant(view)
        nodes = skip_below_dnames(APEX, zone.own.walk_annotated()) if differences else zone.walk_annotated()
        return "".join(write_zone_file(APEX, nodes))

    def verify_view(self, view: str) -> None:
        """Have Knot and BIND verify the signatures and the denial chain of a view."""
        records = sorted(self.transferred(view), key=lambda record: record.rrtype != SOA)
        (self.folder / "view").write_text(master_file(records))
        run(self.folder, "kzonecheck", "-d", "on", "-t", str(int(self.now_s)), "-o", ZONE, "view")
        run(self.folder, "dnssec-verify", "-z", "-o", ZONE, "view")

    async def undo(self, view: str) -> None:
        with ZoneHistory(self.store, APEX, view) as history:
            entry = next(history.entries())
        with self.in_view(view):
            await undo(self._editor, ZoneName(APEX, view), entry, since=False)

    async def try_change(self, view: str, line: str) -> bool:
        """Make a change, and return False if it breaks a rule."""
        with suppress(ZoneError.RuleBroken), self.in_view(view):
            await self.change(line)
            return True
        return False

    def check_view(self, view: str) -> None:
        """Assert that every way of reading a view agrees with the model."""
        zone = self.variant(view)
        combined = combine_naively(dict(zone.base.walk()), dict(zone.own.walk()))
        expected = {owner: node for owner, node in combined.items() if not _is_below_dname(combined, owner)}
        assert list(zone.walk()) == sorted(expected.items(), key=lambda item: canonical_order(item[0]))
        for owner in OWNERS.values():
            if not _is_below_dname(combined, owner):
                exists = any(name.endswith(owner) for name in combined)
                assert zone.node(owner) == (combined.get(owner, {}) if exists else None)
                if owner not in combined:
                    assert zone.ready(owner, A) == (NO_DATA if exists else NO_NAME)
        if zone.signatures_id:
            self._check_chain(zone)

    def _check_chain(self, zone: VariantZone) -> None:
        dnssec = stored_dnssec(zone)
        assert list(map(_outline, dnssec.items())) == list(map(_outline, self.signed_anew(zone).items()))
        assert not any(check_signatures(zone, int(self.now_s), is_renewed_by_aspen=True))
        links = dict(zone.walk_nsec3() if zone.nsec3param else zone.walk_dnssec())
        for name in OWNERS.values():
            owner = denial_chain(APEX, zone.nsec3param).link_owner(name)
            assert zone.all_dnssec(name) == dnssec.get(name, {})
            assert zone.all_dnssec(owner) == dnssec.get(owner, {})
            *_, previous = [link for link in links if canonical_order(link) < canonical_order(owner)] or links
            assert zone.previous_in_chain(owner) == (previous, links[previous])
        for owner, node in stored_dnssec(zone.own).items():
            assert owner in dnssec
            assert node != zone.base.all_dnssec(owner)


def _outline(item: tuple[bytes, Node]) -> object:
    owner, node = item
    link = find_link(node)
    return owner, link and link.rdatas, set(map(type_covered, node[RRSIG].rdatas))


def combine_naively(base: dict[bytes, Node], own: dict[bytes, Node]) -> Nodes:
    """Apply the table in the manual, one row after another."""
    combined: Nodes = {}
    for owner in {*base, *own}:
        inherited = dict(base.get(owner, {}))
        data = dict(own.get(owner, {}))
        marks = data.pop(ABSENT).rdatas if ABSENT in data else ()
        if CNAME in data or (data and CNAME in inherited) or b"" in marks:
            inherited = {}
        for mark in marks:
            inherited.pop(int.from_bytes(mark, "big"), None)
        if owner == APEX:
            inherited |= {SOA: base[APEX][SOA], NS: base[APEX][NS]}
        if inherited or data:
            combined[owner] = inherited | data
    return combined


def _is_below_dname(nodes: Nodes, owner: bytes) -> bool:
    redirecting = (name for name, node in nodes.items() if DNAME in node and (name == APEX or NS not in node))
    return any(owner != name and owner.endswith(name) for name in redirecting)


def random_change(rng: random.Random, *, may_reset: bool) -> str:
    label = rng.choice(LABELS)
    [rrtype] = rng.choices(list(DATA), weights=(8, 5, 3, 2, 0 if label == "@" else 1))
    record = f"{label} {rrtype} {rng.choice(DATA[rrtype])}"
    changes = [f"set {record}"] * 3 + [f"add {record}", f"delete {label} {rrtype}", f"delete {label}"]
    if may_reset:
        changes.append(rng.choice((f"reset {label}", f"reset {label} {rrtype}")))
    return rng.choice(changes)


class ViewSecondary:
    """A secondary of a view. It uses IXFR where it can, and checks that each diff applies cleanly."""

    def __init__(self, world: VariantWorld, view: str) -> None:
        self._world = world
        self._view = view
        self._serial = world.serial()
        self._records = world.transferred(view)
        self.incremental_transfers = 0

    def follow(self) -> None:
        current = self._world.transferred(self._view)
        differences = self._world.variant(self._view).differences(self._serial)
        if differences is not None:
            for step in differences:
                assert self._records >= set(step.removed)
                self._records -= set(step.removed)
                assert self._records.isdisjoint(step.added)
                self._records |= set(step.added)
            assert self._records == current
            self.incremental_transfers += 1
        self._records = current
        self._serial = self._world.serial()
