"""Declares the operations and JSON types of health-checked addresses. `services/checks` serves them."""

from __future__ import annotations

from functools import partial
from typing import Annotated, Final, Literal

import msgspec

from aspen.base import limits
from aspen.operations import (
    CONSISTENCY,
    END_IF_STALLED,
    Body,
    Idempotency,
    Operation,
    Parameter,
    PathParameter,
)
from aspen.operations.conditions import IF_UNCHANGED

# The maximum size of a service's configuration in a request.
CHECK_CONFIG_BYTES: Final = 196_608


AddressState = Literal["pending", "passing", "failing"]
Verdict = Literal["passing", "failing", "abstaining", "unknown"]
Mode = Literal["pending", "primary", "backup", "all_failing"]

CHECK_SETTING_PREFIX: Final = "check/"
"""With a service's name, this names the cluster setting that holds its check."""

CHECK_OWNER: Final = "aspen-check"
"""The `owner` of the instances that represent checked addresses, which have no lease."""
PENDING_OUTPUT: Final = "waiting for a majority of the voters"
STANDBY_OUTPUT: Final = "passing, but not in use"
STATE_BY_OUTPUT: Final[dict[str, AddressState]] = {
    "": "passing",
    STANDBY_OUTPUT: "passing",
    PENDING_OUTPUT: "pending",
}
"""The state of a checked address, by the `output` of its instance. Any other output describes a failure."""

_Threshold = Annotated[int, msgspec.Meta(ge=1, le=limits.CHECK_THRESHOLD_MAX)]


class CheckConfig(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The addresses of a service, and the health check that every voter runs against them."""

    check: str
    """`tcp:PORT`, or an HTTP or HTTPS URL that must answer 2xx. The voters connect to each address. The URL
    provides only the port, the path, the `Host` header and the name in the certificate. `tcp` (for
    `port`) and `tcp://HOST:PORT` are stored as `tcp:PORT`."""
    addresses: tuple[str, ...] = ()
    """The primary addresses. There may be none if the service's instances register themselves."""
    backups: tuple[str, ...] = ()
    """The addresses that take over when no primary address passes."""
    every_ms: Annotated[int, msgspec.Meta(ge=limits.CHECK_EVERY_MIN_MS, le=limits.CHECK_EVERY_MAX_MS)] = (
        limits.CHECK_EVERY_MS
    )
    """The interval between two probes of an address by one voter."""
    timeout_ms: Annotated[int, msgspec.Meta(ge=0, le=limits.CHECK_TIMEOUT_MAX_MS)] = 0
    """The time that a probe may take. 0 means two fifths of the interval, up to the maximum."""
    failures: _Threshold = limits.CHECK_THRESHOLD
    """The number of consecutive failures after which a voter considers an address failing."""
    successes: _Threshold = limits.CHECK_THRESHOLD
    """The number of consecutive successes after which a voter considers it passing again."""
    contains: str = ""
    """Text that the start of the response body must contain."""
    insecure: bool = False
    """True to accept any certificate."""
    via: dict[str, str] = {}
    """Maps an address to another one that is probed in its place, such as the server's private address."""
    when_all_fail: Literal["all", "none"] = "all"
    """Which of the primary addresses are served when nothing passes."""
    ttl_s: Annotated[int, msgspec.Meta(ge=0, le=86_400)] = limits.CHECK_TTL_S
    """The TTL of the DNS records."""
    port: Annotated[int, msgspec.Meta(ge=0, le=65_535)] = 0
    """The port in the service's SRV records and Prometheus targets, or 0 for none."""


class CheckWritten(msgspec.Struct, frozen=True):
    service: str
    config: CheckConfig
    """The configuration, with its addresses in canonical form."""
    changed: bool
    dry_run: bool
    added: tuple[str, ...]
    """The addresses that the service didn't have before."""
    removed: tuple[str, ...]
    """The addresses that the service no longer has."""
    voters: tuple[int, ...]
    """The nodes that run the check."""
    failover_ms: int
    """A dead address leaves the answers of all nodes within this time. Caches keep it for `ttl_s` longer."""
    names: tuple[str, ...]
    """The service's DNS names, one for each pkarr origin. An ALIAS can point at any of them."""


class CheckRemoved(msgspec.Struct, frozen=True):
    service: str
    removed: tuple[str, ...]
    """The addresses that were checked."""
    dry_run: bool


class Vote(msgspec.Struct, frozen=True):
    """One voter's view of an address."""

    node_id: int
    verdict: Verdict
    """A voter is `abstaining` if it can't probe the address. Its verdict is `unknown` if it is unreachable,
    or has no result yet."""
    output: str = ""
    """The reason for a failure or an abstention."""
    since_ms: int = 0
    """The Unix time at which the voter reached this verdict."""


class CheckedAddress(msgspec.Struct, frozen=True):
    id: str
    """The ID of the address as an instance of the service."""
    address: str
    backup: bool
    state: AddressState
    """The last verdict that a majority of the voters shared, or `pending` if there has been none."""
    in_dns: bool
    drained: bool
    since_ms: int
    """The Unix time at which the address entered this state, or 0 if it is pending."""
    passes: int
    """The number of voters for which the check passes."""
    last_failure: str
    """The most recent failure that is known, if any."""
    votes: tuple[Vote, ...]


class CheckChange(msgspec.Struct, frozen=True):
    """A change of an address's state, or of its presence in DNS. The fields have the new values."""

    at_ms: int
    id: str
    address: str
    state: AddressState
    in_dns: bool
    reason: str


class ServiceAlias(msgspec.Struct, frozen=True):
    """An ALIAS record whose target is a service."""

    zone: str
    """The zone that has the record, or `ZONE..VIEW` for a variant."""
    name: str
    target: str
    ttl: int


class CheckStatus(msgspec.Struct, frozen=True):
    service: str
    config: CheckConfig
    mode: Mode
    """Whether the service is served by `primary` or `backup` addresses. It is `all_failing` if nothing
    passes, and `pending` before the first decision."""
    settled: bool
    """True if the voters have reported on every address, and the service's records reflect their verdicts."""
    voters: tuple[int, ...]
    failover_ms: int
    """A dead address leaves the answers of all nodes within this time. Caches keep it for `ttl_s` longer."""
    names: tuple[str, ...]
    """The service's DNS names, one for each pkarr origin. An ALIAS can point at any of them."""
    aliases: tuple[ServiceAlias, ...]
    """The ALIAS records that point at one of `names`."""
    addresses: tuple[CheckedAddress, ...]
    changes: tuple[CheckChange, ...]
    """The most recent changes, newest first."""


class CheckSummary(msgspec.Struct, frozen=True):
    service: str
    check: str
    mode: Mode
    addresses: int
    """The number of addresses, including backups."""
    passing: int
    in_dns: int


class CheckList(msgspec.Struct, frozen=True):
    checks: tuple[CheckSummary, ...]


SERVICE: Final = PathParameter(
    "service",
    "The service's name, in any case.",
)
_DRY_RUN: Final = Parameter(
    "dry_run", "Validate the request and report its effect, but change nothing.", bool
)
_NOT_CHECKED: Final = {404: "The service has no health check."}
_check: Final = partial(Operation, tag="services")

LIST: Final = _check(
    "GET /v1/checks",
    "List the services with health-checked addresses",
    "The services, sorted by name.",
    answer=CheckList,
    parameters=(CONSISTENCY,),
    response_bytes=limits.RESPONSE_LISTING_BYTES,
)
SHOW: Final = _check(
    "GET /v1/checks/{service}",
    "Show the health-checked addresses of a service",
    "The state of each address, the verdict of each voter, and recent changes.",
    answer=CheckStatus,
    errors=_NOT_CHECKED,
    parameters=(
        CONSISTENCY,
        Parameter("wait_ms", "Wait up to this long for `settled`.", int, maximum=limits.CHECK_WAIT_MS),
        END_IF_STALLED,
    ),
    in_path=(SERVICE,),
)
PUT: Final = _check(
    "PUT /v1/checks/{service}",
    "Set the health-checked addresses of a service",
    "The configuration is stored, and replaces any earlier one. The voters start to probe the addresses.",
    answer=CheckWritten,
    errors={409: "`taken`: the service has registered instances, which combine only with backups."},
    parameters=(_DRY_RUN, IF_UNCHANGED),
    body=Body(CheckConfig, max_bytes=CHECK_CONFIG_BYTES),
    in_path=(SERVICE,),
    repeatable=True,
    idempotency=Idempotency.ONE_CHANGE,
)
REMOVE: Final = _check(
    "DELETE /v1/checks/{service}",
    "Remove the health-checked addresses of a service",
    "The check has ended, and its addresses leave the service.",
    answer=CheckRemoved,
    errors=_NOT_CHECKED,
    parameters=(_DRY_RUN, IF_UNCHANGED),
    in_path=(SERVICE,),
    idempotency=Idempotency.ONE_CHANGE,
)
