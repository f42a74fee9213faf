"""The settings that members tell each other, so that the replicated data doesn't depend on who leads.

A node's own configuration overrides the shared settings, so members can always disagree. The leader deals
with that in two ways:

- Where it can act for the others, it uses the voters' most generous value. For example, it deletes a packet
  only when the longest retention has passed.
- Where it can't, it leaves the data alone, and hands over to a voter that meets the cluster's `Needs`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from functools import cached_property, reduce

import msgspec

from aspen.base.networks import Networks
from aspen.base.z32 import decode_key
from aspen.dns.wire.name import name_from_text


class MemberConfig(msgspec.Struct, frozen=True, kw_only=True):
    """A member's effective settings. Other versions read it, so new fields need defaults."""

    serves_dns: bool
    origins: tuple[str, ...]
    kv_prefix: str | None
    alias_outside: bool
    forward_for: tuple[str, ...]
    subnet_from: tuple[str, ...]
    enable_dht_fallback: bool
    enable_dht_publish: bool
    retention_secs: int
    tombstone_secs: int
    strict_ttl: bool
    max_packets: int
    max_mib: int
    allowed_keys: tuple[str, ...]
    delegates_origins: bool = True
    """Only version 0.6.0 reads this. It delegates no new origin unless every member has published True."""

    @property
    def served_origins(self) -> frozenset[bytes]:
        return frozenset(map(name_from_text, self.origins if self.serves_dns else ()))

    @property
    def follows_external_names(self) -> bool:
        return self.serves_dns and self.alias_outside

    @property
    def packet_reach(self) -> tuple[int, ...]:
        """A member with a greater reach answers from packets that are expired or unknown for this one."""
        return (self.serves_dns, not self.strict_ttl, self.retention_secs, self.enable_dht_fallback)


@dataclass(slots=True)
class Needs:
    """What the cluster's data requires of a leader."""

    dns: bool = False
    origins: Counter[bytes] = field(default_factory=Counter)
    """The number of ALIAS targets that each origin generates."""
    external_names: bool = False
    packet_names: bool = False
    dht_publishing: bool = False

    def rank(self, member: MemberConfig) -> tuple[int, ...]:
        """Return how well a member would lead.

        All members rank each other alike, and leadership only moves to a higher rank. So it comes to rest
        even if no member meets all needs.
        """
        return (
            self.dns and member.serves_dns,
            sum(self.origins[origin] for origin in member.served_origins),
            self.external_names and member.follows_external_names,
            *(member.packet_reach if self.packet_names else ()),
            self.dht_publishing and member.enable_dht_publish,
        )


@dataclass(frozen=True)
class MemberConfigs:
    """The settings of all members, as one of them knows them."""

    own: MemberConfig
    other_voters: Mapping[int, MemberConfig] = field(default_factory=dict)
    other_learners: Mapping[int, MemberConfig] = field(default_factory=dict)

    @property
    def possible_leaders(self) -> tuple[MemberConfig, ...]:
        return (self.own, *self.other_voters.values())

    def better_leaders(self, needs: Needs) -> list[int]:
        """Return the voters that would lead better than this member, best first."""
        own_rank = needs.rank(self.own)
        ranks = {node_id: needs.rank(voter) for node_id, voter in self.other_voters.items()}
        better = [node_id for node_id, rank in ranks.items() if rank > own_rank]
        return sorted(better, key=lambda node_id: ranks[node_id], reverse=True)

    @cached_property
    def origins(self) -> frozenset[bytes]:
        """The origins that any member serves."""
        members = (*self.possible_leaders, *self.other_learners.values())
        return frozenset(origin for member in members for origin in member.served_origins)

    @cached_property
    def follows_external_names(self) -> bool:
        return any(member.follows_external_names for member in self.possible_leaders)

    @cached_property
    def packet_reach(self) -> tuple[int, ...]:
        return max(member.packet_reach for member in self.possible_leaders)

    @cached_property
    def forward_for(self) -> Networks:
        return reduce(Networks.union, (Networks(member.forward_for) for member in self.possible_leaders))

    @cached_property
    def subnet_from(self) -> Networks:
        return reduce(Networks.union, (Networks(member.subnet_from) for member in self.possible_leaders))

    @cached_property
    def retention_secs(self) -> int:
        return max(member.retention_secs for member in self.possible_leaders)

    @cached_property
    def tombstone_secs(self) -> int:
        return max(member.tombstone_secs for member in self.possible_leaders)

    @cached_property
    def max_packets(self) -> int:
        return highest_limit(member.max_packets for member in self.possible_leaders)

    @cached_property
    def max_mib(self) -> int:
        return highest_limit(member.max_mib for member in self.possible_leaders)

    @cached_property
    def allowed_keys(self) -> frozenset[bytes]:
        return frozenset(decode_key(key) for member in self.possible_leaders for key in member.allowed_keys)


def highest_limit(limits: Iterable[int]) -> int:
    """0 means no limit."""
    values = set(limits)
    return 0 if 0 in values else max(values)
