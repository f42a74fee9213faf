"""Reads and compares the settings that the members have published (see `aspen.state.member_config`)."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import ClassVar, Final

import structlog

from aspen.base.ratelimit import Rate, RateLimiter
from aspen.cluster.clock import ClusterClock
from aspen.cluster.level import member_process
from aspen.config import ClusterBootstrapConfig
from aspen.raft.core.admission import may_take_over
from aspen.raft.core.roster import Roster
from aspen.raft.shell.consensus import Consensus
from aspen.state.member_config import MemberConfig, MemberConfigs, Needs
from aspen.state.settings import LmdbSettings

log = structlog.get_logger("aspen.node")

# A member tells the others at most this many entries of `allowed_keys`, `forward_for` and `subnet_from`.
_MEMBER_CONFIG_ITEMS: Final = 1_000
# The leader checks at this interval whether another voter has settings that it lacks and the data needs.
_SETTINGS_HANDOVER_CHECK_MS: Final = 500
# It hands over once that has lasted this long. The other voter may be shutting down, or about to publish a
# change of the shared settings.
_SETTINGS_HANDOVER_DELAY_MS: Final = 3_000
# The rate per second and the burst size of one node's handovers.
_SETTINGS_HANDOVER_RATE: Final = (1 / 120, 3)


def member_config(config: ClusterBootstrapConfig) -> MemberConfig:
    dns = config.dns_server
    pkarr = config.pkarr
    return MemberConfig(
        serves_dns=dns.enable,
        origins=tuple(sorted(dns.all_origins)),
        kv_prefix=dns.kv_prefix or None,
        alias_outside=dns.alias_outside,
        forward_for=tuple(dns.forward_for[:_MEMBER_CONFIG_ITEMS]),
        subnet_from=tuple(dns.subnet_from[:_MEMBER_CONFIG_ITEMS]),
        enable_dht_fallback=dns.enable_dht_fallback,
        enable_dht_publish=config.publishes_to_dht,
        retention_secs=pkarr.retention_secs,
        tombstone_secs=pkarr.tombstone_secs,
        strict_ttl=pkarr.strict_ttl,
        max_packets=pkarr.max_packets,
        max_mib=pkarr.max_mib,
        allowed_keys=tuple(pkarr.allowed_keys[:_MEMBER_CONFIG_ITEMS]),
    )


def read_member_configs(
    config: ClusterBootstrapConfig, roster: Roster, settings: LmdbSettings
) -> MemberConfigs:
    others = [member.node_id for member in roster.members if member.node_id != config.node_id]
    voters: dict[int, MemberConfig] = {}
    learners: dict[int, MemberConfig] = {}
    for node_id in others:
        if (published := member_process(settings, node_id).config) is not None:
            group = voters if node_id in roster.conf_state.voters else learners
            group[node_id] = published
    return MemberConfigs(member_config(config), voters, learners)


def describe_differences(
    voters: Mapping[str, MemberConfig], learners: Mapping[str, MemberConfig]
) -> Iterator[str]:
    """Yield a clause for each setting that should be equal but isn't. The keys name the members."""
    members = {**voters, **learners}
    return describe_unequal(
        {label: _values_to_compare(member, may_lead=label in voters) for label, member in members.items()}
    )


def describe_unequal(values_by_label: Mapping[str, Iterable[tuple[str, object]]]) -> Iterator[str]:
    """Yield a clause for each name whose value differs among the members that have one."""
    holders: dict[str, dict[str, list[str]]] = {}
    for label in sorted(values_by_label):
        for name, value in values_by_label[label]:
            text = "unset" if value is None else json.dumps(value, ensure_ascii=False)
            holders.setdefault(name, {}).setdefault(text, []).append(label)
    for name, by_value in holders.items():
        if len(by_value) > 1:
            values = (f"{text} on {', '.join(labels)}" for text, labels in by_value.items())
            yield f"{name} is {' but '.join(values)}"


def _values_to_compare(member: MemberConfig, *, may_lead: bool) -> Iterator[tuple[str, object]]:
    """A site may have its own resolvers, forwarding, ACLs, rate limits and rules for publishing."""
    if member.serves_dns:
        yield "dns_server.origins", member.origins
        yield "dns_server.kv_prefix", member.kv_prefix
        if may_lead:
            yield "dns_server.alias_outside", member.alias_outside
    yield "pkarr.retention_secs", member.retention_secs
    yield "pkarr.strict_ttl", member.strict_ttl
    yield "pkarr.max_packets", member.max_packets
    yield "pkarr.max_mib", member.max_mib
    if may_lead:
        yield "pkarr.tombstone_secs", member.tombstone_secs
        yield "dns_server.enable_dht_publish", member.enable_dht_publish


class SettingsHandover:
    """A periodic leader task that transfers leadership to a voter whose settings suit the data better."""

    name: Final = "handover for missing settings"
    interval_ms: ClassVar[int] = _SETTINGS_HANDOVER_CHECK_MS

    def __init__(
        self,
        consensus: Consensus,
        clock: ClusterClock,
        members: Callable[[], MemberConfigs],
        needs: Callable[[], Needs],
    ) -> None:
        self._consensus = consensus
        self._clock = clock
        self._members = members
        self._needs = needs
        self._due_ms: int | None = None
        self._led_for_ms = 0
        self._transfers = RateLimiter(Rate(*_SETTINGS_HANDOVER_RATE), peers=1)
        """The successor may keep handing back for a reason of its own, such as a slow disk."""

    async def run(self, now_ms: int, led_for_ms: int) -> bool:
        is_new_term = led_for_ms < self._led_for_ms
        self._led_for_ms = led_for_ms
        successors = self._successors()
        if not successors:
            self._due_ms = None
        elif self._due_ms is None or is_new_term:
            self._due_ms = led_for_ms + _SETTINGS_HANDOVER_DELAY_MS
        elif led_for_ms >= self._due_ms:
            self._hand_over(successors)
        return False

    def _successors(self) -> list[int]:
        members = self._members()
        if all(voter == members.own for voter in members.other_voters.values()):
            return []
        # A leader with a wrong clock would hand back.
        agreeing = self._clock.agreeing_members()
        return [node_id for node_id in members.better_leaders(self._needs()) if node_id in agreeing]

    def _hand_over(self, successors: list[int]) -> None:
        driver = self._consensus.driver
        ready = [node_id for node_id in successors if may_take_over(driver.raw.raft, node_id)]
        if not ready:
            return
        self._due_ms = None
        wait_s = self._transfers.take(None, self._clock.system.monotonic_ms() / 1_000)
        if not wait_s:
            log.warning("leader_lacks_settings", successor=ready[0])
            driver.transfer_leader(ready[0])
