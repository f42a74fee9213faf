"""Signs the variants of a zone, so that each view has the denial chain that signing it anew would give.

The ordinary incremental signer runs over the combined zone. It copies the zone's signatures for equal RRsets,
so most names come out exactly as the zone has them. A variant stores the DNSSEC records of the others.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from functools import cache
from typing import Final, NamedTuple

from aspen.dns.dnssec.resign import ChangedZone, resign
from aspen.dns.dnssec.signer import ZoneSigner
from aspen.dns.zones.variants import combine, dname_above, redirects
from aspen.dns.zones.zone import Node
from aspen.state.zones.commands import (
    LayerChanges,
    LayerNode,
    StagedContent,
    VariantAction,
    VariantChanges,
    ZoneChunk,
    ZoneNsec3Chunk,
    ZoneSignedDiff,
)
from aspen.state.zones.reader import LmdbZone
from aspen.state.zones.variant_reader import VariantZone

# The changes to a variant travel in the command itself if they have at most this many names and bytes.
# Otherwise the whole variant is uploaded in chunks.
VARIANT_INLINE_NAMES: Final = 4_000
_VARIANT_INLINE_BYTES: Final = 500_000

# If the signatures for such changes are larger than this, all signatures of the variant are uploaded.
VARIANT_INLINE_DNSSEC_BYTES: Final = 2_000_000


Nodes = Mapping[bytes, Node]
"""Nodes by owner name. In a set of changes, an empty node removes the name."""


@dataclass(frozen=True, slots=True)
class VariantDraft:
    """A change to a variant that hasn't been signed yet."""

    view: str
    records: Nodes
    """The changed nodes, or all nodes if `is_whole` is set. They have no annotations."""
    is_whole: bool = False
    annotated: Nodes = field(default_factory=dict)
    """If `is_whole` is set, all nodes with their annotations."""
    deletes: bool = False


class SignedVariant(NamedTuple):
    """The signatures for a `VariantDraft`."""

    command: ZoneSignedDiff
    """Raises the serial of the zone."""
    others: tuple[VariantChanges, ...]
    """What the new serial changes in the zone's other variants."""
    chain: Nodes
    """The changes to the variant's DNSSEC records, or all of them if `chunk_type` is set."""
    chunk_type: type[ZoneChunk] | None
    """The command with which `chain` must be staged, or None if it travels with the diff."""


def dnssec_chunk_type(nsec3param: bytes) -> type[ZoneChunk]:
    """Return the command that stages the DNSSEC records of a zone or its variants."""
    return ZoneNsec3Chunk if nsec3param else ZoneChunk


def fits_in_command(*layers: Nodes) -> bool:
    """Return True if these nodes are few enough to be sent in a command, and don't need to be staged."""
    if sum(map(len, layers)) > VARIANT_INLINE_NAMES:
        return False
    return sum(map(_encoded_size, layers)) <= _VARIANT_INLINE_BYTES


def _encoded_size(nodes: Nodes) -> int:
    return sum(LayerNode.of(owner, node).size for owner, node in nodes.items())


def layer_changes(nodes: Nodes, staged: StagedContent | None = None) -> LayerChanges:
    return LayerChanges(tuple(LayerNode.of(owner, node) for owner, node in nodes.items()), staged)


class _ChangedView:
    """Presents the changes to a zone and its variant as one `aspen.dns.dnssec.resign.ChangedZone`."""

    def __init__(
        self,
        base: ChangedZone,
        old_own: Callable[[bytes], Node],
        new_own: Callable[[bytes], Node],
        own_below: Callable[[bytes], Iterable[bytes]],
    ) -> None:
        apex = base.apex
        self.apex = apex
        self._base = base
        self._own_below = own_below
        self._old = cache(lambda owner: combine(base.stored(owner), old_own(owner), is_apex=owner == apex))
        self._new = cache(lambda owner: combine(base.get(owner), new_own(owner), is_apex=owner == apex))

    def get(self, owner: bytes) -> Node:
        return self._new(owner) if dname_above(self.apex, owner, self._new) is None else {}

    def stored(self, owner: bytes) -> Node:
        return self._old(owner)

    def below(self, owner: bytes) -> Iterable[bytes]:
        yield from self._own_below(owner)
        yield from self._base.below(owner)

    def affected_by(self, changed: Iterable[bytes]) -> set[bytes]:
        """Return the changed names, and those that a new or removed DNAME hides or exposes."""
        affected = set(changed)
        for owner in tuple(affected):
            is_apex = owner == self.apex
            if redirects(self._old(owner), is_apex=is_apex) != redirects(self._new(owner), is_apex=is_apex):
                affected.update(self.below(owner))
        return affected


class VariantSigner:
    """Carries one signed change of a zone over to its variants."""

    def __init__(
        self, zone: LmdbZone, base: ChangedZone, changed: Iterable[bytes], dnssec: Nodes, signer: ZoneSigner
    ) -> None:
        """`zone` has the DNSSEC records before the change, and `dnssec` is the result of `resign`."""
        self._zone = zone
        self._base = base
        self._dnssec = dnssec
        self._changed = {*changed, *dnssec}
        self._signer = signer.sharing_with(lambda owner: (base.get(owner), self._new_dnssec(owner)))

    def _new_dnssec(self, owner: bytes) -> Node:
        node = self._dnssec.get(owner)
        return self._zone.all_dnssec(owner) if node is None else node

    def follow(self, view: str) -> VariantChanges:
        """Return the changes that a variant needs if only the zone changes."""
        chain = layer_changes(self.update_chain(view, records={}))
        return VariantChanges(view, self._zone.zone_id, VariantAction.RESIGN, chain=chain)

    def sign_draft(self, draft: VariantDraft) -> tuple[Nodes, type[ZoneChunk] | None]:
        """Return the last two fields of a `SignedVariant`."""
        if draft.deletes:
            return {}, None
        chunk_type = dnssec_chunk_type(self._zone.nsec3param)
        if draft.is_whole:
            return self.new_chain(draft.records), chunk_type
        changes = self.update_chain(draft.view, draft.records)
        if _encoded_size(changes) <= VARIANT_INLINE_DNSSEC_BYTES:
            return changes, None
        # Few records can affect many links, for example by delegating a large part of the zone.
        own = VariantZone(self._zone, draft.view).own
        stored = {owner: own.all_dnssec(owner) for owner, _ in own.walk_stored_dnssec()}
        return {**stored, **changes}, chunk_type

    def update_chain(self, view: str, records: Nodes) -> Nodes:
        """Return the changes to a variant's DNSSEC records, given the changes to its other `records`."""
        content = VariantZone(self._zone, view).own.draft()
        for owner, node in records.items():
            content.put(owner, node)
        return self.repair_chain(view, content, changed=records)

    def repair_chain(self, view: str, records: ChangedZone, changed: Iterable[bytes]) -> Nodes:
        """Like `update_chain`, given the variant's old and new `records`, and the names where they differ."""
        variant = VariantZone(self._zone, view)
        own = variant.own
        shown = _ChangedView(self._base, records.stored, records.get, records.below)
        differing = self._resign(shown, variant, changed)
        return {owner: node for owner, node in differing.items() if node != own.all_dnssec(owner)}

    def new_chain(self, records: Nodes) -> Nodes:
        """Return all DNSSEC records of a variant that stores `records`, as if it were added to the zone."""
        shown = _ChangedView(
            self._base,
            old_own=lambda owner: {},
            new_own=lambda owner: records.get(owner, {}),
            own_below=lambda owner: (),  # All of the variant's names count as changed anyway.
        )
        return {owner: node for owner, node in self._resign(shown, self._zone, records).items() if node}

    def _resign(self, shown: _ChangedView, old: LmdbZone, changed: Iterable[bytes]) -> Nodes:
        """Sign the affected names. Map each to what the variant must store, which may be nothing."""
        affected = shown.affected_by({*self._changed, *changed})
        dnssec = resign(shown, old, affected, self._signer)
        return {owner: {} if node == self._new_dnssec(owner) else node for owner, node in dnssec.items()}
