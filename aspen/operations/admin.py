"""The operations for operators: the cluster, health and metrics (`http/admin`), tokens, and the search."""

from __future__ import annotations

from functools import partial
from typing import Final

from aspen import limits
from aspen.operations import BINARY, OCTETS, TEXT, Body, Operation, Parameter, PathParameter, Right

_TYPES: Final = "aspen.http.admin.cluster:"
_REFUSED: Final = {409: "The cluster refuses: `reason` says why."}
_NO_MEMBER: Final = {404: "A node that is named is no member."}
_cluster: Final = partial(Operation, tag="cluster")
CLUSTER_PATH: Final = "/v1/cluster"


def _action(
    name: str, summary: str, body: str, answer: str = "ClusterStatus", *, names_members: bool = False
) -> Operation:
    errors = _REFUSED | _NO_MEMBER if names_members else _REFUSED
    taken = Body(_TYPES + body, limits.HTTP_CONTROL_BYTES)
    return _cluster(f"POST {CLUSTER_PATH}/{name}", summary, "Done.", _TYPES + answer, errors, body=taken)


INIT: Final = _action("init", "Found a cluster of this node and the members named", "_Init")
ADD_LEARNER: Final = _action("add-learner", "Add a member that doesn't vote", "_AddLearner")
PROMOTE: Final = _action("promote", "Make a learner a voter", "_OneNode", names_members=True)
REMOVE: Final = _action("remove", "Remove a member", "_OneNode", names_members=True)
CHANGE_MEMBERSHIP: Final = _action("change-membership", "Say who votes", "_Voters", names_members=True)
TRANSFER_LEADER: Final = _action(
    "transfer-leader", "Hand the lead to a voter", "_OneNode", names_members=True
)
SNAPSHOT: Final = _action("snapshot", "Cut this node's log short", "_Nothing", "_Cut")
CHECK: Final = _action("check", "Compare the state of all members", "_Check", "CheckReport")
ROTATE: Final = _cluster(
    "POST /v1/cluster/rotate-identity",
    "Change this node's key: it announces the next one and starts again under it",
    "The key is announced, and the node is about to start again.",
    _TYPES + "Rotated",
    _REFUSED,
    body=Body(_TYPES + "_Rotate", limits.HTTP_CONTROL_BYTES),
)
STATUS: Final = _cluster(
    "GET /v1/cluster/status",
    "The cluster as this node sees it",
    "The status.",
    _TYPES + "ClusterStatus",
    right=Right.CLUSTER,
)
TARGETS: Final = _cluster(
    "GET /v1/prometheus/members",
    "The members as targets for Prometheus",
    "The node asked, and those whose `/metrics` other machines can reach. Labels: `__meta_aspen_node_id`, "
    "`…_name` and `…_role`.",
    _TYPES + "Targets",
    right=Right.CLUSTER,
    monitored=True,
)
PEERS: Final = _cluster(
    "GET /v1/peers", "The nodes this one knows of", "The peers.", _TYPES + "PeersStatus", right=Right.CLUSTER
)
TICKET: Final = _cluster(
    "GET /cluster-ticket",
    "A ticket that tells a new node where the cluster is; a signed one lets its holder in",
    "The ticket.",
    _TYPES + "TicketAnswer",
    {409: "This node belongs to no cluster yet."},
    (
        Parameter("signed", "A ticket that lets anyone who has it join, without the cluster secret.", bool),
        Parameter(
            "ttl",
            "Seconds that a signed ticket lives; a day if not given.",
            int,
            limits.TICKET_LIFE_MIN_S,
            limits.TICKET_LIFE_MAX_S,
        ),
    ),
)
PROFILE: Final = _cluster(
    "POST /v1/cluster/profile",
    "Sample the stacks of a node's threads",
    "Samples by part, function and stack.",
    _TYPES + "Profile",
    _NO_MEMBER,
    body=Body(_TYPES + "Wanted", limits.HTTP_CONTROL_BYTES),
    description="503 `overloaded` while another profile of that node is being made; `unavailable` if another "
    "member doesn't answer the node asked.",
)
BACKUP: Final = _cluster(
    "GET /v1/cluster/backup",
    "A backup of this node's state, of one moment",
    "The file, as `aspen cluster backup` writes it. It holds secrets.",
    {OCTETS: BINARY},
    {409: "This node belongs to no cluster yet."},
    description="503 `overloaded` while another is being made of this node.",
)

_HEALTH_TYPES: Final = "aspen.http.admin.health:"
_health: Final = partial(Operation, tag="health", right=Right.PUBLIC, ignores_unknown=True)
HEALTHZ: Final = _health(
    "GET /healthz",
    "Is this process alive?",
    "It does its work, however well; `reasons` say what is wrong.",
    _HEALTH_TYPES + "Well",
    {503: "It doesn't: end it."},
)
READYZ: Final = _health(
    "GET /readyz",
    "Should this node get requests now?",
    "It knows a leader and has caught up; `for=dns`: it answers DNS.",
    _HEALTH_TYPES + "Well",
    {503: "Not ready: it can't write, or lags."},
    (Parameter("for", "`dns` asks about DNS alone.", ("all", "dns")),),
)
HEALTH: Final = _health(
    "GET /health",
    "Must an operator look at this node?",
    "Healthy; or degraded, but serving.",
    _HEALTH_TYPES + "Checked",
    {503: "Unhealthy: now."},
)
METRICS: Final = Operation(
    "GET /metrics",
    "Counters, gauges and histograms for Prometheus",
    "Prometheus' text format, version 0.0.4.",
    {"text/plain": TEXT},
    right=Right.CLUSTER,
    tag="health",
    monitored=True,
)

_ACCESS_TYPES: Final = "aspen.http.tokens:"
_token: Final = partial(
    Operation, tag="tokens", in_path=(PathParameter("name", "The token's name: a-z, 0-9, - and _."),)
)
TOKENS: Final = Operation("GET /v1/tokens", "List tokens", "All.", _ACCESS_TYPES + "TokenList", tag="tokens")
OWN_TOKEN: Final = _token(
    "GET /v1/tokens/{name}",  # a path of its own would hide a token named `self` from PUT and DELETE
    "`/v1/tokens/self`: who asks, and with which rights",
    "The rights.",
    _ACCESS_TYPES + "TokenShown",
    {404: "The name isn't `self`."},
    right=Right.ANY_TOKEN,
)
CREATE_TOKEN: Final = _token(
    "PUT /v1/tokens/{name}",
    "Create a token with limited rights",
    "Created. `token` is shown only now.",
    _ACCESS_TYPES + "TokenShown",
    {409: "There is a token of this name, or there are too many."},
    body=Body(_ACCESS_TYPES + "NewToken", limits.HTTP_CONTROL_BYTES, required=True),
    status=201,
)
REVOKE_TOKEN: Final = _token(
    "DELETE /v1/tokens/{name}",
    "Revoke a token",
    "Revoked.",
    _ACCESS_TYPES + "TokenRevoked",
    {404: "There is none of this name."},
)
SEARCH: Final = Operation(
    "GET /v1/search",
    "Find a text in all zones, services, keys and packets that the token may read",
    "What this node's replica has; `stopped` says where the search ended early.",
    "aspen.node.search:SearchAnswer",
    parameters=(Parameter("q", "In any case. An address also finds its PTR record.", required=True),),
    right=Right.ANY_TOKEN,
    tag="search",
)
