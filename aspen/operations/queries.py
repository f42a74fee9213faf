"""Declares the operations that show DNS queries, and their responses. `nameserver/queries` serves them."""

from __future__ import annotations

from typing import Final

import msgspec

from aspen.base import limits
from aspen.operations import EVENT_STREAM, Operation, Parameter, Permission


class QueryMember(msgspec.Struct, frozen=True):
    """A member that was asked for its queries."""

    node_id: int
    name: str
    state: str
    """`ok` if its queries are included. Otherwise `unreachable`, `refused`, `off` or `no_dns`."""
    reason: str
    """Why its queries are left out. The wording may change."""
    since_s: int = 0
    """The Unix time from which its queries are counted. It is 0 in a watch, or if they are left out."""
    is_partial: bool = False
    """Whether it has started during the window, and later than others. Its earlier queries are missing."""


class QueryCount(msgspec.Struct, frozen=True):
    """A row of a ranking."""

    key: str
    """What was counted. It is empty for no zone, no view or an unknown client."""
    count: int
    rcode: str = ""
    """The response code of a failing name."""
    example_client: str = ""
    """For a name, a client with the same zone and views as most of its queries. For a failing name, it is
    the one that has asked most, if that is known. Otherwise, it may not have asked for this name. It is empty
    if none is known, and for a reader without `zone:*`."""
    usual_type: str = ""
    """For a name that is seldom asked with the type A, its most frequent type, if that is known."""
    client_name: str = ""
    """For a client, its PTR record in the cluster's zones, if the reader may read that."""


class QueryRanking(msgspec.Struct, frozen=True):
    """The most frequent keys, in descending order."""

    rows: tuple[QueryCount, ...] = ()
    is_estimate: bool = False


class QueryStep(msgspec.Struct, frozen=True):
    """The number of queries with each response code, in the step that begins at a Unix time."""

    start_s: int
    rcodes: dict[str, int]


class TopQueries(msgspec.Struct, frozen=True, kw_only=True):
    """The queries that the members with the state `ok` have answered."""

    window: str
    since_s: int = 0
    """The Unix time from which queries are included, or 0 if no member has reported."""
    step_s: int = 0
    total: int = 0
    is_estimate: bool = False
    """Whether `total` and `series` are estimates. Each ranking has a mark of its own."""
    exact_per_s: int
    """The rate of queries on one node above which it counts samples."""
    series: tuple[QueryStep, ...] = ()
    """Oldest first. The last step is still in progress."""
    names: QueryRanking = QueryRanking()
    clients: QueryRanking = QueryRanking()
    zones: QueryRanking = QueryRanking()
    views: QueryRanking = QueryRanking()
    types: QueryRanking = QueryRanking()
    rcodes: QueryRanking = QueryRanking()
    failing: QueryRanking = QueryRanking()
    """The names whose response code wasn't NOERROR."""
    errors: QueryRanking = QueryRanking()
    """The names whose response code was neither NOERROR nor NXDOMAIN."""
    nonexistent: QueryRanking = QueryRanking()
    """The names whose response code was NXDOMAIN."""
    members: tuple[QueryMember, ...]


class AnsweredQuery(msgspec.Struct, frozen=True, kw_only=True):
    """A query and its answer. Names are in presentation format, so they are printable ASCII."""

    time_ms: int
    node_id: int
    client: str
    client_name: str = ""
    """The client's PTR record in the cluster's zones, if the reader may read that."""
    transport: str
    name: str
    type: str
    rcode: str
    answers: tuple[str, ...]
    """The first records of the answer, such as `A 192.0.2.1`."""
    has_more_answers: bool
    source: str
    """`zone`, `packet`, `service`, `kv`, `forwarded` or `none`."""
    zone: str
    variant: str
    """The view whose variant of the zone has answered, if any."""
    view: str
    """The client's view, if any."""


class QueryEvent(msgspec.Struct, frozen=True, kw_only=True):
    """What a watch has seen since its previous event."""

    queries: tuple[AnsweredQuery, ...] = ()
    skipped: int = 0
    """The number of further matches, which exceeded the rate or weren't read in time."""
    is_estimate: bool = False
    """Whether `skipped` is an estimate. If so, matches may be missing even if it is 0."""
    max_per_s: int
    """The rate up to which each node reports matches."""
    members: tuple[QueryMember, ...]


_NARROWING: Final = (
    Parameter("zone", "Only this zone or pkarr origin. An empty value selects the names in no zone."),
    Parameter("view", "Only the clients in this view. An empty value selects those in none."),
    Parameter("node", "Only the member with this node ID or name."),
)
_ERRORS: Final = {404: "There is no such zone, view or member."}
_DESCRIPTION: Final = "This needs no leader."

TOP: Final = Operation(
    "GET /v1/queries/top",
    "Rank the cluster's DNS queries",
    "The most frequent names, clients and more, and the number of queries over time.",
    answer=TopQueries,
    errors=_ERRORS,
    parameters=(
        Parameter("window", "How far to look back.", ("5m", "1h", "24h"), default="5m"),
        Parameter(
            "limit",
            "The maximum number of rows in each ranking.",
            int,
            minimum=1,
            maximum=limits.QUERY_TOP_MAX,
            default=limits.QUERY_TOP_DEFAULT,
        ),
        *_NARROWING,
    ),
    right=Permission.QUERIES,
    description=_DESCRIPTION,
    tag="queries",
    response_bytes=limits.RESPONSE_LISTING_BYTES,
)

WATCH: Final = Operation(
    "GET /v1/queries/watch",
    "Watch the cluster's DNS queries",
    "A stream of server-sent events: `queries`, `progress` and `end`. The first shows that the watch has "
    "begun. It can't be resumed.",
    answer={EVENT_STREAM: QueryEvent},
    errors=_ERRORS,
    parameters=(
        Parameter("client", "Only this address or network."),
        Parameter("name", "Only this name. `*.example.com` selects all names below `example.com`."),
        Parameter("type", "Only this record type."),
        Parameter("rcode", "Only this response code, such as `NXDOMAIN`."),
        *_NARROWING,
    ),
    right=Permission.QUERIES,
    description=_DESCRIPTION,
    tag="queries",
    streams=True,
)
