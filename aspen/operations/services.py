"""The operations of registered services (`kv/services.py`)."""

from __future__ import annotations

from functools import partial
from typing import Final

from aspen import limits
from aspen.operations import CONSISTENCY, Body, Operation, Parameter, PathParameter, Right
from aspen.operations.registry import (
    OWNER,
    DrainBody,
    ServiceBody,
    ServiceDrained,
    ServiceInstances,
    ServiceList,
    ServiceRegistered,
    ServiceRemoved,
    TargetGroup,
)

_SERVICE: Final = PathParameter("service", "The service: a DNS label.")
_INSTANCE: Final = PathParameter(
    "instance", "`<service>/<id>`, both DNS labels.", reader="aspen.kv.services:instance_of"
)
_service: Final = partial(Operation, tag="services", right=Right.SERVICE)

LIST: Final = _service(
    "GET /v1/services", "List services", "All services, by name.", ServiceList, parameters=(CONSISTENCY,)
)
TARGETS: Final = _service(
    "GET /v1/prometheus/services",
    "All instances as targets for Prometheus",
    "Labels: `__meta_aspen_service`, `…_id`, `…_tags` (with commas around each) and `…_health` (`passing`, "
    "`failing` or `drained`).",
    list[TargetGroup],
    parameters=(CONSISTENCY,),
    monitored=True,
)
SHOW: Final = _service(
    "GET /v1/services/{service}",
    "List the instances of a service",
    "The instances, by id. There may be none.",
    ServiceInstances,
    parameters=(
        CONSISTENCY,
        Parameter("passing", "Only those whose checks pass.", bool),
        Parameter("tag", "Only those with this tag."),
        Parameter("after", "Wait for a change after this revision.", int),
        Parameter("wait_ms", "Maximum wait.", int, 0, limits.SERVICE_WAIT_MS),
    ),
    in_path=(_SERVICE,),
)
REGISTER: Final = _service(
    "PUT /v1/services/{instance}",
    "Register an instance, or renew it",
    "Registered.",
    ServiceRegistered,
    {404: "The path has no id.", 409: "`taken`: another owner has it, and renews it."},
    (
        Parameter(
            "ttl_ms",
            "The instance ends after this time, unless it is registered again; by default "
            f"{limits.SERVICE_TTL_MS}.",
            int,
            1,
            limits.LEASE_TTL_MAX_MS,
            limits.SERVICE_TTL_MS,
        ),
        Parameter(
            OWNER,
            "Who renews the instance: a DNS label. Others are refused until three fifths of its `ttl_ms` "
            "have passed without a renewal. Without an owner, the last request counts.",
            where="header",
        ),
    ),
    body=Body(ServiceBody),
    in_path=(_INSTANCE,),
    repeatable=True,
)
DRAIN: Final = _service(
    "PATCH /v1/services/{instance}",
    "Drain an instance, or put it back",
    "Done. A drained instance stays out of DNS, whoever renews it or registers it again.",
    ServiceDrained,
    {404: "There is no such instance to drain, or the one to put back isn't drained."},
    body=Body(DrainBody, limits.HTTP_CONTROL_BYTES),
    in_path=(_INSTANCE,),
)
REMOVE: Final = _service(
    "DELETE /v1/services/{instance}",
    "Remove an instance",
    "Removed.",
    ServiceRemoved,
    {404: "There is no such instance."},
    (Parameter(OWNER, "Remove it only if this owner has registered it.", where="header"),),
    in_path=(_INSTANCE,),
    repeatable=True,
)
