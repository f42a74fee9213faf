"""The one meaning of "settled", for nodes in this process and for node processes.

A node is ready before a new cluster has finished writing on its own. A test that starts at that point may
find a feature refused, or may count a write that it didn't make. A cluster has settled when its members

1. are ready, and know that of each other,
2. agree on a leader,
3. have the highest feature level that they all support,
4. have made their startup writes, and
5. have applied the same entries.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from aspen.cluster.level import member_process
from aspen.nameserver.cookie_secret import COOKIE_SECRETS
from aspen.state.audit.table import AuditTable
from aspen.state.level import LEVEL, cluster_level
from aspen.state.settings import LmdbSettings
from aspen.state.store.environment import TableStore


@dataclass(frozen=True)
class Stored:
    """What a member's replica has of the startup writes."""

    level: int
    incarnation: str = ""
    """The run of the member's process that last published its settings."""
    has_audited_membership: bool = False
    has_cookie_secret: bool = False

    @classmethod
    def read(cls, store: TableStore, node_id: int) -> Stored:
        settings = LmdbSettings(store)
        with store.read() as txn:
            membership = AuditTable(store, txn).membership()
        return cls(
            cluster_level(settings),
            member_process(settings, node_id).incarnation,
            has_audited_membership=membership is not None,
            has_cookie_secret=COOKIE_SECRETS.get(settings) is not None,
        )


@dataclass(frozen=True)
class Report:
    """What a ready node says about itself."""

    status: dict[str, Any]
    """The response of `/v1/cluster/status`."""
    stored: Stored
    has_published: bool
    """Whether the running process has published its settings."""
    supported_level: int = LEVEL


class Settling:
    """A condition for `wait_until` and `eventually`. As text, it says what the cluster still lacks."""

    def __init__(self, nodes: Sequence[Any], report: Callable[[Any], Report | None]) -> None:
        """`report` returns None for a node that isn't ready."""
        self._nodes = nodes
        self._report = report
        self._lacking = ""
        self._committed: int | None = None

    def __str__(self) -> str:
        return f"the cluster settles, but {self._lacking}"

    def __call__(self) -> bool:
        self._lacking = self._find_lacking()
        return not self._lacking

    def _find_lacking(self) -> str:
        reports = []
        for node in self._nodes:
            if (report := self._report(node)) is None:
                return f"{node} isn't ready"
            reports.append(report)
        if lacking := _lacking_leader(reports) or _lacking_writes(reports) or _lacking_currency(reports):
            self._committed = None
            return lacking
        if self._committed is None:  # A fixed target can be reached even if clients keep writing.
            self._committed = max(report.status["commit_index"] for report in reports)
        if any(report.status["applied_index"] < self._committed for report in reports):
            return f"not all members have applied entry {self._committed}"
        return ""


def _lacking_leader(reports: list[Report]) -> str:
    leaders = {report.status["leader_id"] for report in reports}
    claims = {report.status["node_id"]: report.status["role"] for report in reports}
    (leader_id, *others) = leaders
    if others or not leader_id or claims.get(leader_id, "leader") != "leader":
        return f"the members name the leaders {sorted(leaders)}"
    return ""


def _lacking_currency(reports: list[Report]) -> str:
    running = {report.status["node_id"] for report in reports}
    for report in reports:
        for member in report.status["members"]:
            is_stalled = member.get("currency", "current") != "current" and member["reachable"]
            if is_stalled and member["node_id"] in running:
                return f"node {report.status['node_id']} doesn't count node {member['node_id']} as current"
    return ""


def _can_raise_level(reports: list[Report]) -> bool:
    running = {report.status["node_id"] for report in reports}
    members = {member["node_id"] for report in reports for member in report.status["members"]}
    return members <= running


def _lacking_writes(reports: list[Report]) -> str:
    level = min(report.supported_level for report in reports)
    for report in reports:
        node = f"node {report.status['node_id']}"
        stored = report.stored
        if stored.level < level and _can_raise_level(reports):
            return f"{node} is at feature level {stored.level} instead of {level}"
        if level < LEVEL:
            continue  # Earlier releases make other startup writes.
        if not report.has_published:
            return f"{node} hasn't published its settings"
        if stored.level == LEVEL and not stored.has_audited_membership:
            return f"the audit log of {node} lacks the membership"
        if all(each.status.get("dns") for each in reports) and not stored.has_cookie_secret:
            return f"{node} lacks the cookie secret"
    return ""
