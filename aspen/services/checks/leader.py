"""The periodic leader task that turns the voters' verdicts into instances of services.

The task keeps nothing in memory that a new leader would miss. It compares the replica with the decision, and
writes the difference. That also restores an instance that somebody has overwritten or deleted.

Every node makes the same comparison (`ServiceWatch`), so a leader that writes nothing is noticed.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

import msgspec
import structlog

from aspen.base import limits
from aspen.base.backlog import Backlog
from aspen.base.tasks import Pace
from aspen.operations import registry
from aspen.operations.kv_types import KvEntry
from aspen.services.checks.core.config import ServiceCheck, address_family
from aspen.services.checks.core.decision import Decision, Registrations, build_instance, decide
from aspen.services.checks.core.verdicts import Votes
from aspen.services.checks.store import CheckStore, decision_key
from aspen.state.kv.commands import KvTxn, TxnDelete, TxnOp, TxnPut, build_precondition
from aspen.state.ports import Proposer, propose_kv

log = structlog.get_logger("aspen.checks")

# The leader updates this many services concurrently.
_CHECK_CONCURRENT_SERVICES: Final = 16

# Every node compares the services with the verdicts at this interval.
CHECK_COMPARE_MS: Final = 1_000


class Plan(NamedTuple):
    """The writes that bring a service up to date. They may take several transactions, in this order."""

    decision: Decision
    writes: list[TxnOp]
    changes_instances: bool


def read_registrations(service: str, entries: Sequence[KvEntry], checked_ids: set[str]) -> Registrations:
    """Summarize the keys of a service. Instances other than `checked_ids` have registered themselves."""
    prefix = registry.service_key(service)
    ids = set()
    drained = set()
    registered = []
    for entry in entries:
        name = entry.key.removeprefix(prefix)
        instance_id = name.removesuffix(registry.DRAINED).decode("latin-1")
        if name.endswith(registry.DRAINED):
            drained.add(instance_id)
        elif b"/" not in name:
            ids.add(instance_id)
            if instance_id not in checked_ids:
                registered.append((entry.key, entry.value))
    families: set[int] = set()
    passing_families: set[int] = set()
    for instance_id, instance in registry.read_instances(registered):
        families.update(map(address_family, instance.addresses))
        if instance.passing and instance_id not in drained:
            passing_families.update(map(address_family, instance.addresses))
    return Registrations(ids, drained, families, passing_families)


def plan_update(
    check: ServiceCheck, previous: Decision, votes: Votes, entries: Sequence[KvEntry], now_ms: int
) -> Plan:
    service = check.service
    prefix = registry.service_key(service)
    checked_ids = {*check.targets, *previous.addresses, *previous.retired}
    decision = decide(check, previous, votes, read_registrations(service, entries, checked_ids), now_ms)
    stored = {entry.key: entry.value for entry in entries if not entry.lease}
    entering: list[TxnOp] = []
    leaving: list[TxnOp] = []
    for target in check.targets.values():
        record = decision.addresses[target.id]
        key = prefix + target.id.encode()
        value = msgspec.json.encode(build_instance(check, target, record))
        if stored.get(key) != value:
            (entering if record.in_dns else leaving).append(TxnPut(key, value))
    leaving += [TxnDelete(prefix + address_id.encode()) for address_id in decision.retired]
    # The decision comes first, because it records which instances to delete when the check is removed.
    # Addresses enter before others leave, so that the service is never empty in between.
    writes: list[TxnOp] = []
    if decision != previous:
        writes.append(TxnPut(decision_key(service), msgspec.json.encode(decision)))
    return Plan(decision, writes + entering + leaving, bool(entering or leaving))


def _plan_removal(service: str, previous: Decision, entries: Sequence[KvEntry]) -> Plan:
    prefix = registry.service_key(service)
    keys = {prefix + address_id.encode() for address_id in (*previous.addresses, *previous.retired)}
    writes: list[TxnOp] = [TxnDelete(entry.key) for entry in entries if entry.key in keys and not entry.lease]
    return Plan(Decision(), [*writes, TxnDelete(decision_key(service))], bool(writes))


class _Comparison:
    """Finds the services that aren't up to date."""

    def __init__(self, store: CheckStore, voters: Callable[[], Sequence[int]]) -> None:
        self._store = store
        self._voters = voters
        self._settled_cluster: object = None
        """The inputs of the last comparison that found nothing to write."""
        self._settled_services: dict[str, object] = {}
        """The inputs for which each service had nothing to write."""

    async def outdated(self, backlog: Backlog[str], now_ms: int) -> dict[str, Plan]:
        """Return the plans of the outdated services, and remove the up-to-date ones from `backlog`."""
        checks = self._store.checks()
        inputs = (self._store.kv.revision(), checks, self._voters())
        if inputs == self._settled_cluster and not backlog.due:
            return {}
        services = dict.fromkeys([*checks, *self._store.decided_services()])
        self._settled_services = {
            service: settled for service, settled in self._settled_services.items() if service in services
        }
        backlog.keep_only(services)
        plans = {}
        pace = Pace()
        for service in services:
            await pace.throttle()
            with pace, backlog.attempt(service):
                plan = self.plan(service, checks.get(service), self._store.decision(service).value, now_ms)
                if plan is None:
                    backlog.mark_done(service)
                else:
                    plans[service] = plan
        self._settled_cluster = None if plans or backlog.due else inputs
        return plans

    def plan(self, service: str, check: ServiceCheck | None, previous: Decision, now_ms: int) -> Plan | None:
        """Return the writes that a service needs, or None if it is up to date."""
        entries = self._store.service_entries(service)
        if check is None:
            return _plan_removal(service, previous, entries)
        votes = self._store.votes(self._voters())
        inputs = (check, votes, previous, entries)
        if inputs == self._settled_services.get(service):
            return None
        plan = plan_update(check, previous, votes, entries, now_ms)
        if plan.writes:
            return plan
        self._settled_services[service] = inputs
        return None


class ServiceWatch:
    """Keeps the backlog of services whose instances don't match the verdicts in this node's replica."""

    def __init__(self, store: CheckStore, voters: Callable[[], Sequence[int]], writes: Backlog[str]) -> None:
        """`writes` has the errors of `DecisionTask` while this node is the leader."""
        reason = "the leader hasn't applied the voters' verdicts to this service"
        self.backlog = Backlog[str](writes.task, default_reason=reason)
        self._store = store
        self._writes = writes
        self._comparison = _Comparison(store, voters)
        self._next_comparison_ms = 0
        self._revisions: dict[str, int] = {}
        """The revision of each outdated service's decision at the last comparison."""

    async def compare(self, now_ms: int) -> None:
        if self.backlog.clock() < self._next_comparison_ms:
            return
        self._next_comparison_ms = self.backlog.clock() + CHECK_COMPARE_MS
        outdated = await self._comparison.outdated(self.backlog, now_ms)
        revisions = {service: self._store.decision(service).revision for service in outdated}
        errors = self._writes.errors()
        for service, plan in outdated.items():
            # Verdicts that keep changing can be ahead at every comparison, although the leader follows them.
            if revisions[service] != self._revisions.get(service) or not plan.changes_instances:
                self.backlog.mark_done(service)
            if plan.changes_instances:
                self.backlog.mark_due(service).error = errors.get(service, "")
        self._revisions = revisions


class DecisionTask:
    name: Final = "checked addresses"

    def __init__(self, store: CheckStore, proposer: Proposer, voters: Callable[[], Sequence[int]]) -> None:
        self.interval_ms = limits.CHECK_IDLE_POLL_MS
        """The node shortens this while checks are in use."""
        self._store = store
        self._proposer = proposer
        self._comparison = _Comparison(store, voters)
        self.writes = Backlog[str](self.name)
        self.backlogs = (self.writes,)

    async def run(self, now_ms: int, led_for_ms: int) -> bool:
        outdated = await self._comparison.outdated(self.writes, now_ms)
        if not outdated:
            return False
        checks = self._store.checks()
        has_more = False

        async def update(service: str) -> None:
            nonlocal has_more
            # Reading all checks for every service would take quadratic time, so `checks` may be out of date.
            if not self._store.is_current(service, checks.get(service)):
                return
            # Plan again, because the verdicts may have changed while other services were written.
            previous, revision = self._store.decision(service)
            plan = self._comparison.plan(service, checks.get(service), previous, now_ms)
            if plan is not None:
                await self._write(service, previous, revision, plan)
                has_more |= len(plan.writes) > limits.KV_BATCH_KEYS

        await self.writes.work_through(outdated, update, concurrency=_CHECK_CONCURRENT_SERVICES)
        return has_more

    async def _write(self, service: str, previous: Decision, revision: int, plan: Plan) -> None:
        # The precondition keeps a deposed leader from overwriting the decision of its successor.
        is_current = build_precondition(decision_key(service), mod_revision=revision)
        transaction = KvTxn((is_current,), tuple(plan.writes[: limits.KV_BATCH_KEYS]))
        result, _ = await propose_kv(self._proposer, transaction)
        if result.succeeded and plan.decision.addresses:
            _log_changes(service, previous, plan.decision)


def _log_changes(service: str, previous: Decision, decision: Decision) -> None:
    for address_id, record in decision.addresses.items():
        before = previous.addresses.get(address_id)
        previous_state = "pending" if before is None else before.state
        if record.state == previous_state:
            continue
        fields = {"service": service, "id": address_id, "address": record.address, "state": record.state}
        if record.state == "failing":
            log.warning("check_state_changed", **fields, in_dns=record.in_dns, reason=record.last_failure)
        else:
            log.info("check_state_changed", **fields, in_dns=record.in_dns)
    if decision.mode != previous.mode:
        log_at_level = log.info if decision.mode == "primary" else log.warning
        log_at_level("check_mode_changed", service=service, mode=decision.mode, previous_mode=previous.mode)
