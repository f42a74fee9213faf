"""A cluster in this process's memory, which changes its zones with the code of a node.

It signs with keys of its own, and asks no other server. Secondary, presigned and catalog zones are ordinary
ones here.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from typing import Final

from aspen import limits
from aspen.apply.core.description import Forward, ZoneConfig, layer_name
from aspen.apply.core.zone_text import by_name
from aspen.config.sections import DnsServerConfig
from aspen.dns.answer.zone_check import ZoneFinding
from aspen.dns.dnssec.rollover import PolicyChange
from aspen.dns.wire.message import ALIAS
from aspen.dns.wire.name import name_from_text
from aspen.dns.wire.rrset import RRset
from aspen.dns.zones.placeholder import ADDRESS_TYPES, HINFO, PLACEHOLDER, needs_placeholder
from aspen.dns.zones.record_input import zone_name_from_text
from aspen.dns.zones.rules import ZoneRecord
from aspen.dns.zones.source import RRsets, SourceRRset, by_key, to_node
from aspen.dns.zones.tsig_keys import make_key
from aspen.dns.zones.variant_name import ZoneName
from aspen.dns.zones.views import ViewDefinition
from aspen.dns.zones.zone import Node, ZoneSettings
from aspen.state.commands import Command, Result, encode_command, validate_command
from aspen.state.level import CLUSTER_LEVEL, LEVEL
from aspen.state.machine import Machine
from aspen.state.ports import Consistency, Freshness
from aspen.state.settings import LmdbSettings
from aspen.state.store.memory import MemoryStore
from aspen.state.zone_cost import check_zone_cost
from aspen.state.zones.aliases import Alias
from aspen.state.zones.catalog_apex import CATALOG_APEX
from aspen.state.zones.commands import (
    Author,
    ChangeChannel,
    ChangeKind,
    RecordUpdate,
    VariantAction,
    ZoneEdit,
    ZoneReconfigure,
)
from aspen.state.zones.forward_rules import FORWARD_RULES, ForwardRule, rule_key
from aspen.state.zones.reader import LmdbZones
from aspen.state.zones.tsig_keys import put_key
from aspen.state.zones.variant_reader import in_view
from aspen.state.zones.view_definitions import VIEW_DEFINITIONS
from aspen.zones.aliases.reader import Aliases
from aspen.zones.dnssec.signers import OfflineSigner, Signers
from aspen.zones.draft.draft import VariantPlan, ZoneDraft
from aspen.zones.edit.commit import ZoneCommitter
from aspen.zones.edit.delegation_notes import make_note, read_note, write_notes
from aspen.zones.edit.editor import ZoneEditor
from aspen.zones.edit.source import read_source, source_edit
from aspen.zones.forwarding.admin import ForwardAdmin
from aspen.zones.lookup.audiences import Clients

_AUTHOR: Final = Author("rehearsal", ChangeChannel.PYTHON)


class _MemoryProposer:
    def __init__(self, store: MemoryStore) -> None:
        self._store = store
        self._machine = Machine(store)
        self._index = 0

    def apply(self, command: Command) -> Result:
        validate_command(command)
        check_zone_cost(self._store, command)
        self._index += 1
        with self._store.write() as txn:
            self._machine.begin(txn)
            return self._machine.apply(txn, self._index, int(time.time() * 1_000), encode_command(command))

    async def propose(self, command: Command) -> Result:
        return self.apply(command)

    async def barrier(self, consistency: Consistency) -> None:
        """The only replica is always current."""

    def freshness(self) -> Freshness:
        return Freshness(self._index, leader_id=1, last_contact_ms=0)


class _NoEncryption:
    """The keys never leave this process, and nobody trusts them."""

    def seal(self, name: str, value: bytes) -> bytes:
        return value

    def open(self, name: str, sealed: bytes) -> bytes:
        return sealed

    def needs_reencryption(self, name: str, sealed: bytes) -> bool:
        return False


class ScratchCluster:
    """Its methods raise the `AspenError` with which a node would refuse the change."""

    def __init__(self) -> None:
        store = MemoryStore()
        self.zones = LmdbZones(store)
        self._proposer = _MemoryProposer(store)
        self._proposer.apply(CLUSTER_LEVEL.put(LEVEL))
        self._changes = ZoneCommitter(self._proposer, self.zones, _NoEncryption())
        self._editor = ZoneEditor(self._changes, _AUTHOR)
        self._delegations = self._changes.delegations
        self._delegations.logs_rejections = False

    def set_key(self, name: str, update_rules: Sequence[str]) -> None:
        self._proposer.apply(put_key(make_key(name, "hmac-sha256", bytes(32), update_rules)))

    def forward_warnings(self) -> Iterator[tuple[str, str]]:
        """Yield each rule's name with its warnings, as a node gives them that forwards for all clients."""
        config = DnsServerConfig(forward_for=["0.0.0.0/0", "::/0"])
        for rule in ForwardAdmin(self._changes, config, is_member=lambda _: False).all():
            yield from ((layer_name(rule.suffix, rule.view), text) for text in rule.warnings)

    async def alias_findings(self, name: str) -> list[tuple[str, ZoneFinding]]:
        """Return the findings about the ALIAS records of a zone and its variants, each with its layer."""
        aliases = Aliases(LmdbSettings(self.zones.store), self._proposer, lambda: Clients(self.zones).context)
        found: dict[ZoneFinding, str] = {}
        with self.zones.reading(name_from_text(name)) as zone:
            if zone is None or not aliases.exist():
                return []
            for view in ("", *(variant.view for variant in zone.variants)):
                for finding in await aliases.findings(in_view(zone, view), None):
                    found.setdefault(finding, layer_name(name, view))
        return [(layer, finding) for finding, layer in found.items()]

    async def set_view(self, name: str, definition: ViewDefinition) -> None:
        views = VIEW_DEFINITIONS.all(LmdbSettings(self.zones.store))
        async with self._delegations.changing_views(views | {name: definition}):
            self._proposer.apply(VIEW_DEFINITIONS.put(name, definition))

    async def set_forward(self, name: str, forward: Forward | None) -> None:
        suffix, view = zone_name_from_text(name)
        rule = ForwardRule(str(ZoneName(suffix)), view, forward.servers if forward else ())
        key = rule_key(rule)
        self._proposer.apply(FORWARD_RULES.put(key, rule) if forward else FORWARD_RULES.delete(key))
        await self._delegations.repair([suffix])

    async def load(self, name: str, config: ZoneConfig, rrsets: RRsets) -> None:
        """Create a zone or variant under the lenient rules of an import. ALIAS records aren't checked."""
        layer = zone_name_from_text(name)

        async def build(draft: ZoneDraft) -> None:
            if layer.view:
                draft.variant_plan = VariantPlan(VariantAction.IMPORT, dict(_stored_nodes(layer, rrsets)))
            else:
                nodes = _stored_nodes(layer, rrsets or _unknown_records(name))
                draft.activate(await draft.upload(nodes), ZoneSettings(**config.settings))

        for alias in aliases_of(name, rrsets):
            self._proposer.apply(alias.put())
        await self._editor.commit(layer, build)
        if config.is_own_catalog:
            self._proposer.apply(CATALOG_APEX.put(layer.apex))

    async def configure(self, name: str, config: ZoneConfig) -> None:
        async def build(draft: ZoneDraft) -> None:
            settings = ZoneSettings(**config.settings)
            draft.command = ZoneReconfigure(draft.apex, settings, expected=draft.read().settings)

        await self._editor.commit(zone_name_from_text(name), build)

    async def edit(self, name: str, before: RRsets, after: RRsets) -> None:
        """Only the keys of `before` count, because an RRset may have another TTL here: its delegation's."""
        layer = zone_name_from_text(name)
        with self.zones.existing(layer.apex) as zone:
            source = await read_source(self.zones, in_view(zone, layer.view))
            owners = {name_from_text(owner) for owner, _ in before}
            found = (each for owner in owners for each in source.written(owner, source.node(owner)).values())
            replaced = [rrset for rrset in found if rrset.key in before]
        await self._editor.commit(layer, await source_edit(layer.apex, replaced, [*after.values()]))
        cuts = {name_from_text(owner) for owner, rrtype in before if rrtype == "NS"}
        await self._delegations.repair(cuts - {layer.apex})

    async def delete(self, name: str) -> None:
        layer = zone_name_from_text(name)
        if not layer.view or layer.apex in self.zones.with_variant(layer.view):
            await self._editor.delete(layer)

    async def check_signing(self, name: str, policy: PolicyChange) -> None:
        await OfflineSigner(Signers(self._changes, origins={}), name_from_text(name)).prepare(policy)

    async def delegate_children(self, name: str) -> None:
        await self._delegations.prepare_signing(name_from_text(name))

    async def set_glue(self, name: str, child: str, glue: RRsets) -> None:
        """Replace the glue that the cluster maintains for `child`, if the layer `name` delegates it."""
        layer = zone_name_from_text(name)
        cut = name_from_text(child)
        settings = LmdbSettings(self.zones.store)
        note = read_note(settings, cut)
        claims = dict(note.claims or ()) if note else {}
        if layer not in claims:
            return
        claimed = set(claims[layer].records)
        old = {record for record in claimed if record.rrtype in ADDRESS_TYPES}
        new = set(_stored_records(layer, glue))
        if old == new:
            return

        async def build(draft: ZoneDraft) -> None:
            removals = (RecordUpdate(ChangeKind.DELETE_RECORD, *record) for record in old)
            additions = (RecordUpdate(ChangeKind.ADD, *record) for record in new)
            draft.command = ZoneEdit(layer.apex, (*removals, *additions))

        await self._editor.commit(layer, build)
        claims[layer] = claims[layer]._replace(records=(*(claimed - old), *new))
        await write_notes(self._proposer, settings, {cut: make_note(cut, claims)})

    async def sign(self, name: str) -> None:
        await self._changes.signing.sign(name_from_text(name), PolicyChange())


def aliases_of(name: str, rrsets: RRsets) -> Iterator[Alias]:
    apex, view = zone_name_from_text(name)
    for rrset in rrsets.values():
        if rrset.type == "ALIAS" and rrset.data:
            yield Alias(apex, name_from_text(rrset.name), rrset.data[0], rrset.ttl, view, rrset.approved)


def _stored_nodes(layer: ZoneName, rrsets: RRsets) -> Iterator[tuple[bytes, Node]]:
    for name, listed in by_name(rrsets.values()).items():
        owner = name_from_text(name)
        node = to_node(listed)
        if node.pop(ALIAS, None) and needs_placeholder(layer.apex, owner, node):
            node[HINFO] = RRset(limits.ALIAS_TTL_S, (PLACEHOLDER,))
        yield owner, node


def _stored_records(layer: ZoneName, rrsets: RRsets) -> Iterator[ZoneRecord]:
    for owner, node in _stored_nodes(layer, rrsets):
        for rrtype, (ttl, rdatas) in node.items():
            yield from (ZoneRecord(owner, rrtype, ttl, rdata) for rdata in rdatas)


def _unknown_records(name: str) -> RRsets:
    """These stand in for the records of a new secondary zone or catalog."""
    soa = SourceRRset(name, "SOA", 0, ("invalid. invalid. 1 1 1 1 1",))
    return by_key([soa, SourceRRset(name, "NS", 0, ("invalid.",))])
