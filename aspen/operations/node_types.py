"""The response bodies of a node's health checks, recent metrics and search."""

from __future__ import annotations

from enum import StrEnum
from typing import Literal

import msgspec


class HealthState(StrEnum):
    HEALTHY = "healthy"
    DEGRADED = "degraded"
    """The node is serving, but an operator should investigate."""
    UNHEALTHY = "unhealthy"
    """Something has failed or is about to."""


class CheckSummary(msgspec.Struct, frozen=True):
    name: str
    status: HealthState = HealthState.HEALTHY
    reason: str = ""
    """A description of the problem, or empty if the check passed."""


class CheckResult(CheckSummary, frozen=True):
    """The result of one check."""

    zones: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET
    """The zones that the reason is about, if the check lists any."""
    codes: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET
    """The codes of the problems that the check has found, as in `/v1/problems`."""
    hint: str | msgspec.UnsetType = msgspec.UNSET
    """What to do first. Like `codes`, it is omitted if the reason is hidden."""


class ProbeResponse(msgspec.Struct):
    """The response of `/healthz` and `/readyz`. A 503 also includes `error` and `reason`."""

    status: HealthState
    ready: bool
    reasons: tuple[str, ...]


class HealthResponse(ProbeResponse):
    """The response of `/health`. A 503 also includes `error` and `reason`."""

    checks: tuple[CheckResult, ...]


class Series(msgspec.Struct, frozen=True):
    name: str
    labels: dict[str, str]


class HistorySample(msgspec.Struct, frozen=True):
    age_ms: int
    values: tuple[float, ...]
    """The value of each item of `series`. Those that first appeared in a later sample are omitted."""


class RecentMetrics(msgspec.Struct, frozen=True):
    interval_ms: int
    series: tuple[Series, ...]
    samples: tuple[HistorySample, ...]
    """The samples, oldest first."""


StopReason = Literal["hits", "time"]


class Hit(msgspec.Struct, frozen=True):
    """One search result.

    `kind` is `zone`, `record`, `disabled` (a disabled record), `comment`, `service`, `key` or `packet`.

    `within` identifies where the hit was found: a zone name, a service name, a percent-encoded key, or a
    packet's public key. For a service, `type` is `passing`, `failing`, `pending`, `stale` or `drained`.
    """

    kind: str
    within: str
    name: str
    type: str = ""
    value: str = ""


class SearchAnswer(msgspec.Struct, frozen=True):
    """The results of a search.

    `hits` starts with those that have exactly the name that was searched for. `searched` counts the items
    that were scanned to their end, by kind. `stopped` lists which of `zones`, `services`, `keys` and
    `packets` were not scanned completely and may contain more hits.
    """

    hits: list[Hit]
    searched: dict[str, int]
    stopped: list[str]
    stop_reasons: dict[str, StopReason]
    """For each item of `stopped`, whether the scan had enough `hits` or ran out of `time`."""
    readable_zones: int
    """The number of zones that a complete search would scan."""
