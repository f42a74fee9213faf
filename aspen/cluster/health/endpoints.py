"""The health routes, for monitoring systems and load balancers.

- `/healthz` is the liveness probe. A 503 means that the process should be restarted.
- `/readyz` is the readiness probe. A 503 means that requests should go to another node. With `?for=dns` it
  considers only DNS, which a node keeps answering even when it is cut off from the cluster. With
  `?promoted=true` it also fails on a spare that has yet to take the place of a missing voter.
- `/health` lists all checks. An `unhealthy` node (503) needs attention now, and a `degraded` node soon.

The checks are a view of the node's own observations: each one groups the problems whose codes name it.

Everybody gets the status of each check. A reason may name zones and addresses, so it is only for those who
may read `cluster`, unless its check says otherwise.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from datetime import UTC, datetime
from typing import Final

import msgspec

from aspen.cluster.health.checks import CHECKS, Check
from aspen.cluster.health.report import Code, Observation
from aspen.dns.wire.name import name_to_text
from aspen.http.permissions import ALL_ZONES
from aspen.http.server.errors import json_response
from aspen.http.server.reply import Reply, Response
from aspen.http.server.routing import Call, Router
from aspen.operations import admin as operations
from aspen.operations.node_types import CheckResult, CheckSummary, HealthResponse, HealthState, ProbeResponse

_SEVERITY_ORDER: Final = tuple(HealthState)
PUBLIC: Final = None
_OBSERVER: Final = "this node"


class CheckOutcome(CheckSummary, frozen=True):
    """A result, and who may read its reason."""

    resource: str | None = "cluster"
    """What a caller must be allowed to read, or `PUBLIC` for a reason without any name or address."""
    zones: tuple[bytes, ...] = ()
    """The zones that the reason names. The caller must also be allowed to know that they exist."""
    codes: tuple[Code, ...] = ()
    """The kinds of problems that fail the check, worst first."""

    def result(self) -> CheckResult:
        return CheckResult(
            self.name,
            self.status,
            self.reason,
            zones=tuple(map(name_to_text, self.zones)) or msgspec.UNSET,
            codes=tuple(code.name for code in self.codes) or msgspec.UNSET,
            # The reason decides which names a caller gets, so the hint has none.
            hint=self.codes[0].remedy_for("") if self.codes else msgspec.UNSET,
        )

    def without_details(self) -> CheckOutcome:
        reason = f"the check `{self.name}` is {self.status}: an administrator can see why with `aspen health`"
        return CheckOutcome(self.name, self.status, reason, PUBLIC)


def group_by_check(
    observations: Iterable[Observation], listed: Collection[Check], name_member: Callable[[int], str]
) -> list[CheckOutcome]:
    """Return the outcomes of the `listed` checks, and of any other that an observation fails."""
    groups: dict[Check, list[Observation]] = {check: [] for check in listed}
    for observation in observations:
        if observation.code.check is not msgspec.UNSET:
            groups.setdefault(observation.code.check, []).append(observation)
    return [_judge(check, groups[check], name_member) for check in CHECKS.values() if check in groups]


def _judge(check: Check, problems: list[Observation], name_member: Callable[[int], str]) -> CheckOutcome:
    if not problems:
        return CheckOutcome(check.name)
    unhealthy = [each for each in problems if each.code.status is HealthState.UNHEALTHY]
    problems = unhealthy + [each for each in problems if each.code.status is not HealthState.UNHEALTHY]
    examples = problems[: check.examples]

    reason = "; ".join(dict.fromkeys(_describe(check, each, name_member) for each in examples))
    if others := len(problems) - len(examples):  # A part may have cut off its own list.
        reason += f"; and at least {others} more"
    if check.see:
        reason += f" (see `{check.see}`)"

    needs_all_zones = any(each.quotes_zones or each.code.subject_kind == "rule" for each in examples)
    resource = ALL_ZONES if needs_all_zones else "cluster"
    return CheckOutcome(
        check.name,
        HealthState.UNHEALTHY if unhealthy else HealthState.DEGRADED,
        reason,
        PUBLIC if check.is_public else resource,
        zones=tuple(dict.fromkeys(each.apex for each in examples if each.apex is not msgspec.UNSET)),
        codes=tuple(dict.fromkeys(each.code for each in problems)),
    )


def _describe(check: Check, problem: Observation, name_member: Callable[[int], str]) -> str:
    """Word a problem as in the cluster's list, but as a clause, and with "this node" for the observer."""
    if problem.code.subject_kind == "member":
        name = name_member(problem.node_id) if problem.node_id else _OBSERVER
    else:
        name = "" if check.is_public else problem.name
    text = problem.code.describe(name, _OBSERVER, problem.details) if check.has_headline else problem.details
    if problem.since_ms:
        text += f" since {datetime.fromtimestamp(problem.since_ms / 1_000, UTC):%Y-%m-%d %H:%M} UTC"
    starts_with_acronym = text[1].isupper()
    return text if starts_with_acronym else text[0].lower() + text[1:]


class Health(msgspec.Struct, frozen=True):
    checks: tuple[CheckOutcome, ...] = ()
    alive: bool = True
    """Whether the event loop, the writer thread and the DNS workers are responsive."""
    answers: bool = True
    """Whether DNS queries are answered, possibly from stale data."""
    ready: bool = True
    """Whether the node knows a leader and its data is up to date."""
    awaits_promotion: bool = False
    """Whether the node is a spare, and the cluster lacks a voter."""

    @property
    def state(self) -> HealthState:
        """The worst state of all checks."""
        return max(
            (check.status for check in self.checks), key=_SEVERITY_ORDER.index, default=HealthState.HEALTHY
        )

    @property
    def reasons(self) -> tuple[str, ...]:
        return tuple(check.reason for check in self.checks if check.status is not HealthState.HEALTHY)


def add_health(
    router: Router, get_health: Callable[[], Health], may_read: Callable[[Call, CheckOutcome], bool]
) -> None:
    """`may_read` decides whether the sender of a request gets a reason that isn't public."""

    def check_for(call: Call, check: CheckOutcome) -> CheckOutcome:
        is_shown = not check.reason or check.resource is PUBLIC or may_read(call, check)
        return check if is_shown else check.without_details()

    def health_for(call: Call) -> Health:
        health = get_health()
        return msgspec.structs.replace(health, checks=tuple(check_for(call, each) for each in health.checks))

    async def healthz(call: Call) -> Response:
        health = health_for(call)
        return _health_response(_probe_body(health), health.alive, "unhealthy")

    async def readyz(call: Call) -> Response:
        health = health_for(call)
        is_ok = health.answers if call.query.get("for") == "dns" else health.ready
        if call.query.get("promoted") and health.awaits_promotion:
            check = CheckOutcome("membership", HealthState.DEGRADED, "this node is waiting to become a voter")
            health = msgspec.structs.replace(health, checks=(check, *health.checks))
            is_ok = False
        return _health_response(_probe_body(health), is_ok, "not_ready")

    async def checks(call: Call) -> Response:
        health = health_for(call)
        is_ok = health.state is not HealthState.UNHEALTHY
        results = tuple(check.result() for check in health.checks)
        report = HealthResponse(health.state, health.ready, health.reasons, results)
        return _health_response(report, is_ok, "unhealthy")

    # iroh-dns-server serves its health check at this path.
    healthcheck = msgspec.structs.replace(operations.HEALTHZ, route="GET /healthcheck")
    router.add(
        {
            operations.HEALTHZ: healthz,
            healthcheck: healthz,
            operations.READYZ: readyz,
            operations.HEALTH: checks,
        }
    )


def _probe_body(health: Health) -> ProbeResponse:
    return ProbeResponse(health.state, health.ready, health.reasons)


def _health_response(report: ProbeResponse, is_ok: bool, error_code: str) -> Reply:
    body = msgspec.structs.asdict(report)
    if not is_ok:
        body |= {"error": error_code, "reason": "; ".join(report.reasons) or error_code.replace("_", " ")}
    return json_response(body, status=200 if is_ok else 503, headers={"Cache-Control": "no-store"})
