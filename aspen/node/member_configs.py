"""Reports settings on which the members disagree, and moves leadership to where the data needs it."""

from __future__ import annotations

from collections.abc import Callable, Iterator

from aspen.cluster.duties import LeaderTask
from aspen.cluster.health import codes
from aspen.cluster.health.merge import member_labels
from aspen.cluster.health.report import Observation
from aspen.cluster.member_configs import SettingsHandover, describe_differences
from aspen.node.aliases import NodeAliases
from aspen.node.base import NodeBase, Part
from aspen.node.status import Reachability
from aspen.state.member_config import MemberConfig, Needs


class ConfigDifferences(Part):
    def __init__(
        self, node: NodeBase, aliases: NodeAliases, reachability: Callable[[], Reachability]
    ) -> None:
        super().__init__(node)
        self._aliases = aliases
        self._reachability = reachability

    def leader_tasks(self) -> Iterator[LeaderTask]:
        node = self.node
        yield SettingsHandover(node.consensus, node.cluster_clock, node.member_configs, self._needs)

    def _needs(self) -> Needs:
        needs = self._aliases.needs()
        needs.dht_publishing = self.node.packets.count() > 0
        return needs

    def observe(self) -> list[Observation]:
        node = self.node
        members = node.member_configs()
        configs = {node.node_id: members.own, **members.other_voters, **members.other_learners}
        reachability = self._reachability()
        voters: dict[str, MemberConfig] = {}
        learners: dict[str, MemberConfig] = {}
        for node_id, label in member_labels(reachability.names).items():
            # A member that is down or behind may merely have missed a change of the shared settings.
            if node_id in configs and node_id not in (*reachability.unreachable, *reachability.stalled):
                group = voters if node_id in node.consensus.roster.conf_state.voters else learners
                group[label] = configs[node_id]
        details = "; ".join(describe_differences(voters, learners))
        return [Observation(codes.SETTINGS_DIFFER, details)] if details else []
