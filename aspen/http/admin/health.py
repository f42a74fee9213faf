"""Health of a node, for monitoring and load balancers, and its metrics.

- `/healthz`: is this process alive? 503 means that it must be restarted.
- `/readyz`: should it get requests now? 503 means that they should go to another node. `?for=dns` asks about
  DNS only, which a node also answers without a connection to the others.
- `/health`: must an operator act? 503 (`unhealthy`) means now, `degraded` soon. The answer lists all checks.
- `/metrics`: Prometheus' text format. An admin route; the others are public, without details about data.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import StrEnum
from typing import Final

import msgspec
from aiohttp import web
from prometheus_client.exposition import CONTENT_TYPE_PLAIN_0_0_4

from aspen.http.server.errors import json_response
from aspen.http.server.routing import Call, Router
from aspen.operations import admin as declared


class HealthState(StrEnum):
    HEALTHY = "healthy"
    DEGRADED = "degraded"
    """It serves, but an operator should look."""
    UNHEALTHY = "unhealthy"
    """Something doesn't work or soon won't."""


_ORDER: Final = tuple(HealthState)


class Check(msgspec.Struct, frozen=True):
    """The result of one check."""

    name: str
    status: HealthState = HealthState.HEALTHY
    reason: str = ""
    """What is wrong, with figures; empty if nothing is."""


class Health(msgspec.Struct, frozen=True):
    checks: tuple[Check, ...] = ()
    alive: bool = True
    """Event loop, writer thread and DNS workers respond."""
    answers: bool = True
    """DNS is answered, possibly from old data."""
    ready: bool = True
    """The node knows a leader and its data is up to date."""

    @property
    def state(self) -> HealthState:
        """The worst state of all checks."""
        return max((check.status for check in self.checks), key=_ORDER.index, default=HealthState.HEALTHY)

    @property
    def reasons(self) -> tuple[str, ...]:
        return tuple(check.reason for check in self.checks if check.status is not HealthState.HEALTHY)


class Well(msgspec.Struct):
    """The answer of `/healthz` and `/readyz`. A 503 also has `error` and `reason`."""

    status: HealthState
    ready: bool
    reasons: tuple[str, ...]


class Checked(Well):
    """The answer of `/health`. A 503 also has `error` and `reason`."""

    checks: tuple[Check, ...]


def add_health(router: Router, look: Callable[[], Health]) -> None:
    async def healthz(call: Call) -> web.StreamResponse:
        health = look()
        return _answer(health, health.alive, "unhealthy")

    async def readyz(call: Call) -> web.StreamResponse:
        health = look()
        well = health.answers if call.query.get("for") == "dns" else health.ready
        return _answer(health, well, "not_ready")

    async def checks(call: Call) -> web.StreamResponse:
        health = look()
        well = health.state is not HealthState.UNHEALTHY
        return _answer(health, well, "unhealthy", checks=health.checks)

    healthcheck = msgspec.structs.replace(declared.HEALTHZ, route="GET /healthcheck")  # iroh-dns-server's
    router.add(
        {declared.HEALTHZ: healthz, healthcheck: healthz, declared.READYZ: readyz, declared.HEALTH: checks}
    )


def _answer(health: Health, well: bool, code: str, **more: object) -> web.Response:
    answer = {"status": health.state, "ready": health.ready, "reasons": health.reasons, **more}
    if not well:
        answer |= {"error": code, "reason": "; ".join(health.reasons) or code.replace("_", " ")}
    return json_response(answer, status=200 if well else 503, headers={"Cache-Control": "no-store"})


def add_metrics(router: Router, render: Callable[[], bytes]) -> None:
    async def get(call: Call) -> web.StreamResponse:
        headers = {"Content-Type": CONTENT_TYPE_PLAIN_0_0_4, "Cache-Control": "no-store"}
        return web.Response(body=render(), headers=headers)

    router.add({declared.METRICS: get})
