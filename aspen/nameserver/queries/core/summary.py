"""What a node reports about its queries, and how the reports of several nodes are merged.

All text is printable ASCII. Names are in presentation format, so any other byte is escaped.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from heapq import nsmallest
from typing import Final, Literal, NamedTuple

import msgspec

Window = Literal["5m", "1h", "24h"]
Source = Literal["zone", "packet", "service", "kv", "forwarded", "none"]
RANKINGS: Final = ("names", "clients", "zones", "views", "types", "rcodes", "failing")


class Scope(NamedTuple):
    """The zone and the views that a query belongs to. They decide who may learn of it."""

    zone: str = ""
    """The zone or pkarr origin in which this client finds the name, such as `example.com.`, if any."""
    variant: str = ""
    """The view whose variant of the zone the client sees, if any."""
    views: tuple[str, ...] = ()
    """The client's views, in order of precedence."""


class Reader(NamedTuple):
    """A token or user. It is the same reader whichever member it asks."""

    name: str
    is_admin: bool


class Grant(NamedTuple):
    """Allows a reader to see the queries of a zone."""

    zone: str
    variant: str | None = None
    """The only variant that is allowed. An empty string is the zone itself, and None allows all."""


class Selection(msgspec.Struct, frozen=True, kw_only=True):
    """Selects the queries that meet all conditions. None is no condition."""

    zone: str | None = None
    view: str | None = None
    """A view that the client is in. An empty string selects the clients that are in none."""
    grants: tuple[Grant, ...] | None = None
    """What a restricted reader may see. To such a reader, a client's only view is that of its variant."""

    def may_see(self, scope: Scope) -> bool:
        grants = self.grants
        return grants is None or Grant(scope.zone) in grants or Grant(scope.zone, scope.variant) in grants

    def visible_views(self, scope: Scope) -> tuple[str, ...]:
        if self.grants is None:
            return scope.views
        return (scope.variant,) if scope.variant else ()

    def includes(self, scope: Scope) -> bool:
        if self.zone is not None and self.zone != scope.zone:
            return False
        if self.view is not None and self.view not in (self.visible_views(scope) or ("",)):
            return False
        return self.may_see(scope)


class Row(msgspec.Struct, frozen=True, omit_defaults=True):
    key: str
    count: int
    rcode: str = ""
    """The response code of a failing name. A name has a row for each of its codes."""
    example_client: str = ""
    """For a leading name, a busy client of the scope that has most of its queries."""
    usual_type: str = ""
    """For a leading name that is seldom asked with the type A, its most frequent type."""


class Ranking(msgspec.Struct, frozen=True):
    rows: tuple[Row, ...] = ()
    """The most frequent keys, in descending order of their counts. Ties are in alphabetical order."""
    is_estimate: bool = False
    omitted_count: int = 0
    """The highest count that a key outside `rows` can have, or 0 if `rows` has all keys."""


class Point(msgspec.Struct, frozen=True):
    start_s: int
    """The Unix time at which the step begins."""
    rcodes: dict[str, int]


class Summary(msgspec.Struct, frozen=True, kw_only=True):
    """The queries of one window."""

    since_s: int
    """The Unix time from which queries are included. It is later if the node hasn't run for that long."""
    started_s: int
    """The Unix time at which the node, or the first of several nodes, began to count."""
    step_s: int
    total: int
    is_estimate: bool
    """Whether `total` and `series` are estimates. A ranking can be an estimate although they are exact."""
    series: tuple[Point, ...]
    """One point for each step of the window, oldest first. The last step is still in progress."""
    names: Ranking
    clients: Ranking
    zones: Ranking
    views: Ranking
    types: Ranking
    rcodes: Ranking
    failing: Ranking
    """The names whose response code wasn't NOERROR."""


class WatchFilter(msgspec.Struct, frozen=True, kw_only=True):
    """Selects the queries that meet all conditions, which are given as a user writes them."""

    client: str | None = None
    """An address or a network."""
    name: str | None = None
    """A name. `*.example.com` matches all names below `example.com`."""
    type: str | None = None
    rcode: str | None = None


class Entry(msgspec.Struct, frozen=True, kw_only=True):
    """One answered query."""

    time_ms: int
    client: str
    transport: str
    name: str
    type: str
    rcode: str
    answers: tuple[str, ...]
    """The first records of the answer section, each as its type and data, such as `A 192.0.2.1`."""
    has_more_answers: bool
    source: Source
    zone: str
    variant: str
    view: str


class Batch(msgspec.Struct, frozen=True):
    entries: tuple[Entry, ...] = ()
    skipped: int = 0
    """The number of matches since the previous batch that aren't shown."""
    is_estimate: bool = False
    """Whether `skipped` is an estimate."""


def merge(summaries: Sequence[Summary], limit: int) -> Summary:
    """Add up at least one summary of the same window, and keep `limit` rows of each ranking."""
    steps: dict[int, Counter[str]] = {}
    for summary in summaries:
        for point in summary.series:
            steps.setdefault(point.start_s, Counter()).update(point.rcodes)
    rankings = {
        name: _merge_rankings([getattr(summary, name) for summary in summaries], limit) for name in RANKINGS
    }
    return Summary(
        since_s=min(summary.since_s for summary in summaries),
        started_s=min(summary.started_s for summary in summaries),
        step_s=summaries[0].step_s,
        total=sum(summary.total for summary in summaries),
        is_estimate=any(summary.is_estimate for summary in summaries),
        series=tuple(Point(start_s, dict(rcodes)) for start_s, rcodes in sorted(steps.items())),
        **rankings,
    )


def split_failing(summaries: Sequence[Summary], limit: int) -> tuple[Ranking, Ranking]:
    """Rank the names that got an error, and those that don't exist."""

    def part(ranking: Ranking, is_nxdomain: bool) -> Ranking:
        rows = tuple(row for row in ranking.rows if (row.rcode == "NXDOMAIN") == is_nxdomain)
        return msgspec.structs.replace(ranking, rows=rows)

    errors = (part(summary.failing, is_nxdomain=False) for summary in summaries)
    nonexistent = (part(summary.failing, is_nxdomain=True) for summary in summaries)
    return _merge_rankings(errors, limit), _merge_rankings(nonexistent, limit)


def _merge_rankings(rankings: Iterable[Ranking], limit: int) -> Ranking:
    """Add up rankings. The result is an estimate if the rows that they omit could have changed it."""
    counts: Counter[tuple[str, str]] = Counter()
    # A key may have up to `omitted_count` more queries in each ranking that doesn't list it.
    all_omitted = 0
    ruled_out: Counter[tuple[str, str]] = Counter()
    examples: dict[tuple[str, str], tuple[int, str, str]] = {}
    is_estimate = False
    for ranking in rankings:
        is_estimate |= ranking.is_estimate
        all_omitted += ranking.omitted_count
        for row in ranking.rows:
            counts[row.key, row.rcode] += row.count
            ruled_out[row.key, row.rcode] += ranking.omitted_count
            if row.example_client or row.usual_type:  # The node with the highest count provides both.
                example = (row.count, row.example_client, row.usual_type)
                examples[row.key, row.rcode] = max(example, examples.get((row.key, row.rcode), example))
    top = dict(nsmallest(limit, counts.items(), key=lambda item: (-item[1], item[0])))
    others = (count + all_omitted - ruled_out[key] for key, count in counts.items() if key not in top)
    omitted_count = max([all_omitted, *others])
    is_estimate |= len(top) < limit and omitted_count > 0
    is_estimate |= any(ruled_out[key] < all_omitted or count < omitted_count for key, count in top.items())
    rows = []
    for (key, rcode), count in top.items():
        _, client, usual_type = examples.get((key, rcode), (0, "", ""))
        rows.append(Row(key, count, rcode, client, usual_type))
    return Ranking(tuple(rows), is_estimate, omitted_count)
