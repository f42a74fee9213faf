"""Declares the operations of the service registry. `services/routes.py` serves them."""

from __future__ import annotations

from functools import partial
from typing import Final

from aspen.base import limits
from aspen.operations import (
    CONSISTENCY,
    END_IF_STALLED,
    SIZED_BY_HANDLER,
    Body,
    Exempt,
    Idempotency,
    Operation,
    Parameter,
    PathParameter,
    Permission,
)
from aspen.operations.registry import (
    OWNER,
    STANDBY,
    DrainBody,
    ServiceBody,
    ServiceDrained,
    ServiceInstances,
    ServiceList,
    ServiceRegistered,
    ServiceRemoved,
    TargetGroup,
)

SERVICE: Final = PathParameter(
    "service",
    "The service's name, in any case.",
)
INSTANCE: Final = PathParameter(
    "instance",
    "`<service>/<id>`, in any case.",
)
_service: Final = partial(Operation, tag="services", right=Permission.SERVICE)

LIST: Final = _service(
    "GET /v1/services",
    "List services",
    "All services, sorted by name.",
    answer=ServiceList,
    parameters=(CONSISTENCY,),
    response_bytes=limits.RESPONSE_PAGE_BYTES,
)
TARGETS: Final = _service(
    "GET /v1/prometheus/services",
    "List all service instances as Prometheus targets",
    "The targets. Each has the labels `__meta_aspen_service`, `__meta_aspen_id`, `__meta_aspen_tags` (such "
    "as `,blue,metrics,`) and `__meta_aspen_health` (`passing` if in DNS, or else `failing` or `drained`).",
    answer=list[TargetGroup],
    parameters=(CONSISTENCY,),
    monitored=True,
    response_bytes=limits.RESPONSE_PAGE_BYTES,
)
SHOW: Final = _service(
    "GET /v1/services/{service}",
    "List the instances of a service",
    "The instances, sorted by ID. The list may be empty.",
    answer=ServiceInstances,
    parameters=(
        CONSISTENCY,
        Parameter("passing", "Return only the instances that are in DNS.", bool),
        Parameter("tag", "Return only the instances with this tag."),
        Parameter("after", "Long poll: wait for a change after this revision.", int),
        Parameter(
            "wait_ms",
            "The maximum time to wait for a change.",
            int,
            minimum=0,
            maximum=limits.SERVICE_WAIT_MS,
        ),
        END_IF_STALLED,
    ),
    in_path=(SERVICE,),
    response_bytes=SIZED_BY_HANDLER,
)
REGISTER: Final = _service(
    "PUT /v1/services/{instance}",
    "Register or renew an instance",
    "The instance is registered.",
    answer=ServiceRegistered,
    errors={
        404: "The path contains no instance ID.",
        409: "`taken`: the instance belongs to another owner, which is still renewing it. `checked`: "
        "the service has health-checked primary addresses, or the ID belongs to a backup.",
    },
    parameters=(
        Parameter(
            "ttl_ms",
            "The instance expires after this many milliseconds, unless it is registered again.",
            int,
            minimum=1,
            maximum=limits.LEASE_TTL_MAX_MS,
            default=limits.SERVICE_TTL_MS,
        ),
        Parameter(
            OWNER,
            "A DNS label that identifies the process that renews the instance. Another owner can take the "
            "instance over only if it has not been renewed for three fifths of `ttl_ms`. An instance without "
            "an owner can be overwritten by any request.",
            where="header",
        ),
        Parameter(
            STANDBY,
            "If this is `true` and the response is `taken`, the registration is kept for `ttl_ms` as the "
            "instance's successor. It replaces the instance as soon as the current owner removes that. An "
            f"instance has at most one successor. This header requires `{OWNER}`.",
            where="header",
        ),
    ),
    body=Body(ServiceBody),
    in_path=(INSTANCE,),
    repeatable=True,
    idempotency=Exempt.REGISTRATION,
)
DRAIN: Final = _service(
    "PATCH /v1/services/{instance}",
    "Drain or restore an instance",
    "The change was applied. A drained instance stays out of DNS even if it is renewed or registered again.",
    answer=ServiceDrained,
    errors={404: "The instance to drain doesn't exist, or the instance to restore is not drained."},
    body=Body(DrainBody, max_bytes=limits.HTTP_CONTROL_BYTES),
    in_path=(INSTANCE,),
    idempotency=Idempotency.ONE_CHANGE,
)
REMOVE: Final = _service(
    "DELETE /v1/services/{instance}",
    "Remove an instance",
    "The instance was removed.",
    answer=ServiceRemoved,
    errors={404: "The instance doesn't exist.", 409: "`checked`: it is a health-checked address."},
    parameters=(
        Parameter(
            OWNER,
            "Remove only the registration of this owner, which may be the instance or its successor. If the "
            "instance has a successor, the successor replaces it.",
            where="header",
        ),
    ),
    in_path=(INSTANCE,),
    repeatable=True,
    idempotency=Exempt.REGISTRATION,
)
