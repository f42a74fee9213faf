"""What a node remembers about the ALIAS records: which aliases share a target, and what a target depends on.

A change travels from a source to the targets that have read it. It reaches their aliases only if the
addresses are different now. So an edit elsewhere in a hosting provider's zone costs one resolution, however
many aliases point into that zone.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

from aspen.dns.answer.explain import OutsideName
from aspen.dns.wire.name import name_to_text
from aspen.dns.wire.rrset import RRset
from aspen.dns.zones.variant_name import ZoneName
from aspen.state.zones.aliases import Alias
from aspen.state.zones.reader import LmdbZone
from aspen.zones.aliases.changes import Source
from aspen.zones.aliases.comparison import NO_DIFFERENCE, Difference
from aspen.zones.aliases.local_settings import Dependence
from aspen.zones.aliases.resolution import UNKNOWN, Resolved
from aspen.zones.lookup.audiences import Viewpoint


class Pattern(NamedTuple):
    """All that the addresses of an alias depend on."""

    target: bytes
    viewpoint: Viewpoint
    approved: tuple[str, ...]

    @classmethod
    def of(cls, alias: Alias, zone: LmdbZone | None) -> Pattern:
        return cls(alias.canonical_target, Viewpoint.of(zone, alias), alias.approved)


@dataclass(slots=True, eq=False)
class Target:
    """A target name as one audience sees it."""

    pattern: Pattern
    aliases: set[TrackedAlias] = field(default_factory=set)
    sources: Collection[Source] = ()
    resolved: Resolved = UNKNOWN
    dependence: Dependence = field(default_factory=Dependence)

    def __str__(self) -> str:
        return name_to_text(self.pattern.target)


@dataclass(slots=True, eq=False)
class TrackedAlias:
    """One version of an alias. Changing its target or TTL starts a new one."""

    alias: Alias
    target: Target
    is_new: bool
    """True if the alias was set under the current leader, and hasn't had its target's addresses yet."""
    addresses: tuple[RRset, ...] = ()
    """The name's addresses at the last comparison."""
    difference: Difference = NO_DIFFERENCE
    since_s: int = 0
    """The Unix time at which the difference began."""
    has_logged_failure: bool = False
    is_outdated: bool = False
    """True if it needed a write at the last comparison, or an alias that it leads to did."""

    @property
    def zone(self) -> ZoneName:
        return ZoneName(self.alias.apex, self.alias.view)

    @property
    def is_urgent(self) -> bool:
        """True if an external target's addresses should be looked up and written without delay."""
        return self.is_new or not self.addresses

    def __str__(self) -> str:
        return str(ZoneName(self.alias.owner, self.alias.view))


class AliasGraph:
    def __init__(self) -> None:
        self._by_zone: dict[bytes, dict[tuple[bytes, str], TrackedAlias]] = {}
        """The aliases by apex, and then by owner name and view."""
        self.targets: dict[Pattern, Target] = {}
        self.dependents: dict[Source, set[Target]] = {}
        self.external_names: set[OutsideName] = set()
        """The names among the sources that need lookups."""

    def __iter__(self) -> Iterator[TrackedAlias]:
        for aliases in self._by_zone.values():
            yield from aliases.values()

    def __contains__(self, tracked: TrackedAlias) -> bool:
        return tracked in tracked.target.aliases

    def in_zone(self, apex: bytes) -> Iterable[TrackedAlias]:
        return self._by_zone.get(apex, {}).values()

    def find(self, apex: bytes, owner: bytes, view: str) -> TrackedAlias | None:
        return self._by_zone.get(apex, {}).get((owner, view))

    def add(self, alias: Alias, pattern: Pattern, *, is_new: bool) -> TrackedAlias:
        if pattern not in self.targets:
            self.targets[pattern] = Target(pattern)
        tracked = TrackedAlias(alias, self.targets[pattern], is_new)
        tracked.target.aliases.add(tracked)
        self._by_zone.setdefault(alias.apex, {})[alias.owner, alias.view] = tracked
        return tracked

    def remove(self, tracked: TrackedAlias) -> None:
        alias = tracked.alias
        del self._by_zone[alias.apex][alias.owner, alias.view]
        if not self._by_zone[alias.apex]:
            del self._by_zone[alias.apex]
        self._leave_target(tracked)

    def move(self, tracked: TrackedAlias, pattern: Pattern) -> None:
        self._leave_target(tracked)
        tracked.target = self.targets.setdefault(pattern, Target(pattern))
        tracked.target.aliases.add(tracked)

    def _leave_target(self, tracked: TrackedAlias) -> None:
        target = tracked.target
        target.aliases.remove(tracked)
        if not target.aliases:
            self.set_sources(target, ())
            del self.targets[target.pattern]

    def set_sources(self, target: Target, sources: Collection[Source]) -> None:
        for source in target.sources:
            self.dependents[source].remove(target)
            if not self.dependents[source]:
                del self.dependents[source]
                if isinstance(source, OutsideName):
                    self.external_names.remove(source)
        target.sources = tuple(sources)
        for source in sources:
            self.dependents.setdefault(source, set()).add(target)
        self.external_names.update(source for source in sources if isinstance(source, OutsideName))

    def followers(self, names: Collection[tuple[bytes, bytes, str]]) -> Iterator[TrackedAlias]:
        """Yield the aliases whose addresses come from one of these names (see `answered_by`)."""
        for apex in {apex for apex, _, _ in names}:
            for target in self.dependents.get(("zone", apex), ()):
                if target.resolved.answered_by in names:
                    yield from target.aliases

    def has_outdated_target(self, tracked: TrackedAlias) -> bool:
        """Return True if an alias has its addresses from another one, which is outdated."""
        answered_by = tracked.target.resolved.answered_by
        other = None if answered_by is None else self.find(*answered_by)
        return other is not None and other.is_outdated and not self.leads_into_loop(tracked)

    def leads_into_loop(self, start: TrackedAlias) -> bool:
        """Return True if an alias leads into a loop of aliases, where addresses would circulate forever."""
        seen: set[TrackedAlias] = set()
        tracked: TrackedAlias | None = start
        while tracked is not None and tracked not in seen:
            seen.add(tracked)
            answered_by = tracked.target.resolved.answered_by
            tracked = None if answered_by is None else self.find(*answered_by)
        # A loop in another layer keeps its last addresses, which this alias may copy.
        return tracked is not None and tracked.alias.view == start.alias.view
