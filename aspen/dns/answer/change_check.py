"""Finds out which findings of the zone check a change would introduce, without checking the whole zone.

The findings about a name depend on its own records, on a delegation above it, and on the names that its
records refer to. A change can therefore only affect:

- the changed names, the apex, and the names that a changed CNAME leads to;
- the names below a delegation that it adds or removes;
- the names that refer to a name whose lookup it alters, or describe one as `_443._tcp.www` does.

The last two groups are empty unless a name gains or loses a record type. If one does, they are found by a
scan, which takes a fraction of the time of a check.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import Final

from aspen.dns.answer.zone_check import (
    TARGET_OFFSETS,
    check_expire,
    check_spf_allows_sending,
    check_zone,
    described_host,
    follow_cnames,
)
from aspen.dns.text.lint_types import NULL_MX
from aspen.dns.wire.message import DNAME, MX, NS
from aspen.dns.wire.name import ancestor_offsets, label_offsets
from aspen.dns.zones.zone import WILDCARD, Node, ZoneReader, canonical_order
from aspen.operations.findings import ZoneFinding

_NAMES_PER_STEP: Final = 32
"""Scanning this many names takes about as long as checking one."""


def check_change(
    before: ZoneReader, after: ZoneReader, names: Collection[bytes], *, is_signed: bool, may_scan: bool
) -> Iterator[ZoneFinding | None]:
    """Yield the findings that `after` has and `before` doesn't. The two versions differ only at `names`.

    Like `check_zone`, this regularly yields None. Without `may_scan`, it misses findings at other names.
    """
    affected = {after.apex, *names}
    effects = _Effects(before, after)
    for name in names:
        affected.update(follow_cnames(after, name))
        effects.add(name)
        yield None
    if may_scan and effects.names:
        # The unchanged names are the same in both versions, and `before` is the quicker one to read.
        for count, (owner, node) in enumerate(before.walk()):
            if effects.reach(owner, node):
                affected.add(owner)
            if count % _NAMES_PER_STEP == 0:
                yield None
    for name in sorted(affected, key=canonical_order):
        if after.node(name):
            yield from _new_findings(before, after, name, is_changed=name in names)
        yield None
    if is_signed and not any(check_expire(before.apex, before.node(before.apex) or {})):
        yield from check_expire(after.apex, after.node(after.apex) or {})


def _new_findings(
    before: ZoneReader, after: ZoneReader, name: bytes, *, is_changed: bool
) -> Iterator[ZoneFinding]:
    findings = dict.fromkeys(filter(None, check_zone(after, name)))
    if findings:
        for old in filter(None, check_zone(before, name)):
            # A change to a name that a delegation hides has no effect, even if it was hidden before.
            if not (is_changed and old.rule == "below-delegation"):
                findings.pop(old, None)
    node = after.node(name) or {}
    if _has_null_mx(before.node(name) or {}) and MX in node and not _has_null_mx(node):
        findings |= dict.fromkeys(check_spf_allows_sending(name, node))
    yield from findings


def _has_null_mx(node: Node) -> bool:
    return MX in node and NULL_MX in node[MX].rdatas


class _Effects:
    """The parts of a zone in which a change alters the result of a lookup."""

    def __init__(self, before: ZoneReader, after: ZoneReader) -> None:
        self._before = before
        self._after = after
        self.names: set[bytes] = set()
        """The names that gain or lose a record type."""
        self._subtrees: set[bytes] = set()
        """The names at or below which any lookup may have another result."""
        self._cuts: set[bytes] = set()
        """The delegations that are added or removed."""

    def add(self, name: bytes) -> None:
        """Record the effects of the change at one name."""
        old = self._before.node(name)
        new = self._after.node(name)
        changed_types = (old or {}).keys() ^ (new or {}).keys()
        if not changed_types:
            return
        self.names.add(name)
        if NS in changed_types:
            self._cuts.add(name)
        if changed_types & {NS, DNAME} or name.startswith(WILDCARD):
            self._add_subtree(name)
        # A name that appears or disappears may take empty non-terminals with it. Each of them decides whether
        # a wildcard matches the names below it (RFC 4592 §2.2).
        for offset in (0, *ancestor_offsets(name, self._after.apex)):
            ancestor = name[offset:]
            if (self._before.node(ancestor) is None) == (self._after.node(ancestor) is None):
                break
            self._add_subtree(ancestor)

    def _add_subtree(self, name: bytes) -> None:
        self._subtrees.add(name.removeprefix(WILDCARD))  # A wildcard stands in for its siblings.

    def reach(self, owner: bytes, node: Node) -> bool:
        """Return True if the change may alter the findings about an unchanged name."""
        if self._cuts and _is_within(owner, self._cuts):
            return True
        host = described_host(owner, self._after.apex)
        if host is not None and (_is_within(host, self.names) or self._alters(host)):
            return True
        for rrtype in node.keys() & TARGET_OFFSETS.keys():
            for rdata in node[rrtype].rdatas:
                target = rdata[TARGET_OFFSETS[rrtype] :].lower()
                if self._after.apex in target and self._alters(target[: label_offsets(target)[-1] + 1]):
                    return True
        return False

    def _alters(self, name: bytes) -> bool:
        return name in self.names or _is_within(name, self._subtrees)


def _is_within(name: bytes, subtrees: set[bytes]) -> bool:
    return any(name[offset:] in subtrees for offset in label_offsets(name))
