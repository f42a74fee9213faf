"""Declares the administrative operations: cluster management, health checks, metrics, tokens and search."""

from __future__ import annotations

from functools import partial
from typing import Final

from aspen.base import limits
from aspen.base.telemetry.profiler import Profile
from aspen.operations import (
    BINARY,
    OCTETS,
    TEXT,
    Body,
    Exempt,
    Idempotency,
    Operation,
    Parameter,
    PathParameter,
    Permission,
)
from aspen.operations.cluster_types import (
    CheckReport,
    ClockConfirmed,
    ClusterStatus,
    DamageAccepted,
    MemberCertificates,
    PeersStatus,
    ProfileRequest,
    Rotated,
    Targets,
    TicketResponse,
    _AddLearnerRequest,
    _CheckRequest,
    _InitRequest,
    _MembershipRequest,
    _NodeRequest,
    _RemoveRequest,
    _RotateRequest,
    _SnapshotResponse,
    _TimeoutRequest,
)
from aspen.operations.conditions import IF_UNCHANGED
from aspen.operations.node_types import HealthResponse, ProbeResponse, RecentMetrics, SearchAnswer
from aspen.operations.token_types import (
    NewToken,
    RevocationCandidate,
    RevocationVerified,
    TokenCandidate,
    TokenChange,
    TokenInfo,
    TokenList,
    TokenRevoked,
    TokenVerified,
)

_REJECTED: Final = {409: "The cluster rejected the request; `reason` explains why."}
_NO_MEMBER: Final = {404: "A node named in the request is not a member."}
_NO_CLUSTER: Final = {409: "This node is not yet a member of a cluster."}
_cluster: Final = partial(Operation, tag="cluster")
CLUSTER_PATH: Final = "/v1/cluster"


def _action(
    name: str, summary: str, body: type, response: type = ClusterStatus, *, has_node_ids: bool = False
) -> Operation:
    """Declare `POST /v1/cluster/<name>`.

    Set `has_node_ids` if the request refers to existing members, and can therefore fail with 404.
    """
    errors = (_REJECTED | _NO_MEMBER) if has_node_ids else _REJECTED
    return _cluster(
        f"POST {CLUSTER_PATH}/{name}",
        summary,
        "The operation has completed.",
        answer=response,
        errors=errors,
        idempotency=Exempt.CLUSTER,
        body=Body(body, max_bytes=limits.HTTP_CONTROL_BYTES),
    )


INIT: Final = _action("init", "Bootstrap a cluster from this node and the listed members", _InitRequest)
ADD_LEARNER: Final = _action("add-learner", "Add a non-voting member", _AddLearnerRequest)
PROMOTE: Final = _action("promote", "Promote a learner to a voter", _NodeRequest, has_node_ids=True)
REMOVE: Final = _action("remove", "Remove a member", _RemoveRequest, has_node_ids=True)
CHANGE_MEMBERSHIP: Final = _action(
    "change-membership", "Replace the set of voters", _MembershipRequest, has_node_ids=True
)
TRANSFER_LEADER: Final = _action(
    "transfer-leader", "Transfer leadership to another voter", _NodeRequest, has_node_ids=True
)
SNAPSHOT: Final = _action("snapshot", "Compact this node's Raft log", _TimeoutRequest, _SnapshotResponse)
CHECK: Final = _action("check", "Compare the state hashes of all members", _CheckRequest, CheckReport)
ACCEPT_DAMAGE: Final = _cluster(
    "POST /v1/cluster/accept-damage",
    "Accept this node's damaged data as it is",
    "The node's data counts as intact, and it serves again.",
    answer=DamageAccepted,
    errors=_REJECTED,
    idempotency=Exempt.CLUSTER,
    description="This needs no quorum. It is refused if the data is unreadable, or if a good copy is known.",
)
CONFIRM_CLOCK: Final = _action(
    "confirm-clock", "Confirm that this node's clock is right", _TimeoutRequest, ClockConfirmed
)
ROTATE: Final = _cluster(
    "POST /v1/cluster/rotate-identity",
    "Rotate this node's identity key",
    "The node has announced its new key and is about to restart with it.",
    answer=Rotated,
    errors=_REJECTED,
    body=Body(_RotateRequest, max_bytes=limits.HTTP_CONTROL_BYTES),
    idempotency=Exempt.CLUSTER,
)
STATUS: Final = _cluster(
    "GET /v1/cluster/status",
    "Get the cluster's status",
    "The status, as seen by this node.",
    answer=ClusterStatus,
    right=Permission.CLUSTER,
)
CERTIFICATES: Final = _cluster(
    "GET /v1/cluster/certificates",
    "List the members' TLS certificates",
    "The certificates, including those of members that are down.",
    answer=MemberCertificates,
    right=Permission.CLUSTER,
)
TARGETS: Final = _cluster(
    "GET /v1/prometheus/members",
    "List the members as Prometheus targets",
    "This node, and every member whose `/metrics` is reachable from other machines. Each target has the "
    "labels `__meta_aspen_node_id`, `__meta_aspen_name` and `__meta_aspen_role`. Over HTTPS, a member "
    "that serves `/metrics` over HTTPS is listed with that address and the label `__scheme__`.",
    answer=Targets,
    right=Permission.CLUSTER,
    monitored=True,
)
PEERS: Final = _cluster(
    "GET /v1/peers",
    "List the peers that this node has discovered",
    "The peers.",
    answer=PeersStatus,
    right=Permission.CLUSTER,
)
TICKET: Final = _cluster(
    "GET /cluster-ticket",
    "Create a ticket for joining the cluster",
    "The ticket.",
    answer=TicketResponse,
    errors=_NO_CLUSTER,
    parameters=(
        Parameter(
            "signed",
            "Create a signed ticket, which lets its holder join without the cluster secret. An unsigned "
            "ticket only tells a new node where to find the cluster.",
            bool,
        ),
        Parameter(
            "setup",
            "Create a signed ticket for `aspen setup --join`. Its holder also gets this node's admin token.",
            bool,
        ),
        Parameter(
            "ttl",
            "The lifetime of a signed ticket, in seconds. The default is one day.",
            int,
            minimum=limits.TICKET_LIFETIME_MIN_S,
            maximum=limits.TICKET_LIFETIME_MAX_S,
        ),
    ),
)
PROFILE: Final = _cluster(
    "POST /v1/cluster/profile",
    "Profile a node by sampling its threads' stacks",
    "The samples, grouped by subsystem, by function and by stack.",
    answer=Profile,
    errors=_NO_MEMBER,
    body=Body(ProfileRequest, max_bytes=limits.HTTP_CONTROL_BYTES),
    description="The request can name another member to profile. It fails with 503 `unavailable` if that "
    "member doesn't respond, and with 503 `overloaded` if the node is already being profiled.",
    idempotency=Exempt.NO_CHANGE,
)
BACKUP: Final = _cluster(
    "GET /v1/cluster/backup",
    "Download a point-in-time backup of this node's state",
    "The backup, in the same format as `aspen cluster backup` writes. It contains secrets.",
    answer={OCTETS: BINARY},
    errors=_NO_CLUSTER,
    parameters=(
        Parameter(
            "require_current", "Fail with 503 `not_ready` unless the node is current.", bool, default=True
        ),
        Parameter("allow_damaged", "If the store is damaged, save the data as it is, current or not.", bool),
    ),
    description="The request fails with 503 `overloaded` if another backup of this node is in progress.",
    streams=True,
)

JOINING_CHECK: Final = "joining"
"""The only health check of a new node that is still waiting for its peers."""
_health: Final = partial(Operation, tag="health", right=Permission.PUBLIC, ignores_unknown=True)
HEALTHZ: Final = _health(
    "GET /healthz",
    "Check whether the process is alive (liveness probe)",
    "The process is working, though possibly degraded. `reasons` lists any problems.",
    answer=ProbeResponse,
    errors={503: "The process has stopped working and should be restarted."},
)
READYZ: Final = _health(
    "GET /readyz",
    "Check whether the node should receive requests (readiness probe)",
    "The node has a leader and is current. With `for=dns`, the node is answering DNS queries.",
    answer=ProbeResponse,
    errors={503: "The node is not ready: it can't write, or it is lagging."},
    parameters=(
        Parameter("for", "`dns` checks only whether the node can serve DNS.", ("all", "dns")),
        Parameter("promoted", "Also fail while the node is a spare and the cluster lacks a voter.", bool),
    ),
)
HEALTH: Final = _health(
    "GET /health",
    "Check whether the node needs an operator's attention",
    "The node is healthy, or degraded but still serving.",
    answer=HealthResponse,
    errors={503: "The node is unhealthy and needs attention now."},
)
METRICS: Final = Operation(
    "GET /metrics",
    "Get the node's Prometheus metrics",
    "The metrics, in version 0.0.4 of the Prometheus text format.",
    answer={"text/plain": TEXT},
    right=Permission.CLUSTER,
    tag="health",
    monitored=True,
)

METRICS_HISTORY: Final = Operation(
    "GET /v1/metrics/history",
    "Get the last five minutes of the metrics that the dashboard charts",
    "Samples of the node's query and write counters, and of their latency histograms.",
    answer=RecentMetrics,
    right=Permission.CLUSTER,
    tag="health",
)

TOKEN_NAME: Final = PathParameter("name", "The token's name. It may contain a-z, 0-9, `-` and `_`.")
_token: Final = partial(Operation, tag="tokens", in_path=(TOKEN_NAME,))
TOKENS: Final = Operation(
    "GET /v1/tokens",
    "List tokens",
    "All scoped tokens.",
    answer=TokenList,
    tag="tokens",
    response_bytes=limits.RESPONSE_CHUNK_BYTES,
)
# This operation serves only `/v1/tokens/self`, but is declared with a placeholder. A literal route for that
# path would take precedence over PUT and DELETE, so a token named `self` could not be created or revoked.
OWN_TOKEN: Final = _token(
    "GET /v1/tokens/{name}",
    "Get the caller's identity and permissions. The name must be `self`",
    "The caller's permissions.",
    answer=TokenInfo,
    errors={404: "The name is not `self`."},
    right=Permission.ANY_TOKEN,
)
CREATE_TOKEN: Final = _token(
    "PUT /v1/tokens/{name}",
    "Create a token with limited permissions",
    "The token was created. Its secret, `token`, can't be retrieved later.",
    answer=TokenInfo,
    errors={409: "A token with this name or secret already exists, or the limit on tokens has been reached."},
    body=Body(NewToken, max_bytes=limits.HTTP_CONTROL_BYTES, required=True),
    status=201,
    parameters=(IF_UNCHANGED,),
    idempotency=Exempt.TOKEN,
)
CHANGE_TOKEN: Final = _token(
    "PATCH /v1/tokens/{name}",
    "Change a token's permissions, expiry or secret",
    "The token was changed.",
    description="A field that is omitted stays as it is.",
    answer=TokenInfo,
    errors={404: "No token has this name.", 409: "Another token has this secret."},
    body=Body(TokenChange, max_bytes=limits.HTTP_CONTROL_BYTES, required=True),
    parameters=(IF_UNCHANGED,),
    idempotency=Idempotency.ONE_CHANGE,
)
VERIFY_TOKEN: Final = _token(
    "POST /v1/tokens/{name}/verify",
    "Check whether a token has a given secret",
    "The result. Nothing was changed.",
    answer=TokenVerified,
    errors={404: "No token has this name."},
    body=Body(TokenCandidate, max_bytes=limits.HTTP_CONTROL_BYTES),
    repeatable=True,
    idempotency=Exempt.NO_CHANGE,
)
REVOKE_TOKEN: Final = _token(
    "DELETE /v1/tokens/{name}",
    "Revoke a token",
    "The token was revoked.",
    answer=TokenRevoked,
    errors={404: "No token has this name."},
    parameters=(IF_UNCHANGED,),
    idempotency=Idempotency.ONE_CHANGE,
)
VERIFY_REVOCATION: Final = Operation(
    "POST /v1/revoked-secrets/verify",
    "Check whether the secret of a token or TSIG key was revoked or replaced",
    "The result. Nothing was changed.",
    answer=RevocationVerified,
    tag="tokens",
    body=Body(RevocationCandidate, max_bytes=limits.HTTP_CONTROL_BYTES, required=True),
    repeatable=True,
    idempotency=Exempt.NO_CHANGE,
)
SEARCH: Final = Operation(
    "GET /v1/search",
    "Search all zones, services, keys and packets that the caller may read",
    "The matches in this node's replica. `stopped` lists the sources that weren't searched completely.",
    answer=SearchAnswer,
    parameters=(
        Parameter(
            "q",
            "The text to find, ignoring case. An IP address also matches its PTR record.",
            required=True,
        ),
    ),
    right=Permission.ANY_TOKEN,
    tag="search",
    response_bytes=limits.RESPONSE_CHUNK_BYTES,
)
