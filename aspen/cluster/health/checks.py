"""The health routes, for monitoring systems and load balancers.

- `/healthz` is the liveness probe. A 503 means that the process should be restarted.
- `/readyz` is the readiness probe. A 503 means that requests should go to another node. With `?for=dns` it
  considers only DNS, which a node keeps answering even when it is cut off from the cluster. With
  `?promoted=true` it also fails on a spare that has yet to take the place of a missing voter.
- `/health` lists all checks. An `unhealthy` node (503) needs attention now, and a `degraded` node soon.

Everybody gets the status of each check. A reason may name zones and addresses, so it is only for those who
may read `cluster`, unless its check says otherwise.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import StrEnum
from typing import Final

import msgspec

from aspen.cluster.health.report import Code, Observation
from aspen.dns.wire.name import name_to_text
from aspen.http.server.errors import json_response
from aspen.http.server.reply import Reply, Response
from aspen.http.server.routing import Call, Router
from aspen.operations import admin as operations


class HealthState(StrEnum):
    HEALTHY = "healthy"
    DEGRADED = "degraded"
    """The node is serving, but an operator should investigate."""
    UNHEALTHY = "unhealthy"
    """Something has failed or is about to."""


_SEVERITY_ORDER: Final = tuple(HealthState)
PUBLIC: Final = None


class _Outcome(msgspec.Struct, frozen=True):
    name: str
    status: HealthState = HealthState.HEALTHY
    reason: str = ""
    """A description of the problem, or empty if the check passed."""


class CheckResult(_Outcome, frozen=True):
    """The result of one check."""

    zones: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET
    """The zones that the reason is about, if the check lists any."""
    codes: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET
    """The codes of the problems that the check has found, as in `/v1/problems`."""
    hint: str | msgspec.UnsetType = msgspec.UNSET
    """What to do first. Like `codes`, it is omitted if the reason is hidden."""


class Check(_Outcome, frozen=True):
    """A result, and who may read its reason."""

    resource: str | None = "cluster"
    """What a caller must be allowed to read, or `PUBLIC` for a reason without any name or address."""
    zones: tuple[bytes, ...] = ()
    """The zones that the reason names. The caller must also be allowed to know that they exist."""
    problems: tuple[Observation, ...] = ()
    """What a failing check contributes to the cluster's list of problems."""

    @classmethod
    def failed(cls, name: str, status: HealthState, reason: str, code: Code) -> Check:
        """Return a check with one problem, whose details are the reason."""
        return cls(name, status, reason, problems=(Observation(code, reason),))

    def result(self) -> CheckResult:
        zones = tuple(map(name_to_text, self.zones))
        codes = dict.fromkeys(problem.code.name for problem in self.problems)
        # The reason decides which names a caller gets, so the hint has none.
        hint = self.problems[0].code.remedy_for("") if self.problems else ""
        return CheckResult(
            self.name,
            self.status,
            self.reason,
            zones=zones or msgspec.UNSET,
            codes=tuple(codes) or msgspec.UNSET,
            hint=hint or msgspec.UNSET,
        )

    def without_details(self) -> Check:
        reason = f"the check `{self.name}` is {self.status}: an administrator can see why with `aspen health`"
        return Check(self.name, self.status, reason, PUBLIC)


class Health(msgspec.Struct, frozen=True):
    checks: tuple[Check, ...] = ()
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


class ProbeResponse(msgspec.Struct):
    """The response of `/healthz` and `/readyz`. A 503 also includes `error` and `reason`."""

    status: HealthState
    ready: bool
    reasons: tuple[str, ...]


class HealthResponse(ProbeResponse):
    """The response of `/health`. A 503 also includes `error` and `reason`."""

    checks: tuple[CheckResult, ...]


def add_health(
    router: Router, get_health: Callable[[], Health], may_read: Callable[[Call, Check], bool]
) -> None:
    """`may_read` decides whether the sender of a request gets a reason that isn't public."""

    def check_for(call: Call, check: Check) -> Check:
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
            check = Check("membership", HealthState.DEGRADED, "this node is waiting to become a voter")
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
