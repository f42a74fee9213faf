"""Counts one node's queries for the last five minutes, hour and day.

Each window is a ring of time *buckets*, and each bucket has a few tables of a fixed size (see `table`). Only
the current bucket consists of Python objects. Earlier ones are packed, and are read only for a summary. A
summary covers whole buckets, so it reaches back up to one bucket further than its window: `5m` covers up to 6
minutes, `1h` up to 65 minutes, and `24h` up to 25 hours. All buckets together take at most 30 MiB.

Every count is kept under its `Scope`, so that a summary can be limited to some zones and views. The types and
the time series are also kept for the node as a whole, so that its totals hold however many zones it has.

A sample may stand for thousands of queries. In a flood of random names, each sampled name would then seem to
have been asked that often, and would outrank the real leaders. The first sample of a name or a client in a
bucket therefore counts as the one query that it proves, and only further samples count with their weight.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Generator, Iterator, Mapping
from functools import lru_cache
from typing import Final, NamedTuple

import msgspec

from aspen.base import limits
from aspen.dns.text.presentation import type_name
from aspen.dns.wire.message import A, Rcode
from aspen.dns.wire.name import name_to_text
from aspen.nameserver.queries.core.summary import Point, Ranking, Row, Scope, Selection, Summary, Window
from aspen.nameserver.queries.core.table import Contents, Table
from aspen.nameserver.queries.core.text import ClientPrefixes, rcode_name

# The room for each of a bucket's other tables that are kept by zone, such as that of the clients.
_QUERY_TABLE_BYTES: Final = 96 * 1_024
# The room for the types, and for the response codes, of the node as a whole.
_QUERY_NODE_TABLE_BYTES: Final = 8 * 1_024
# The room in each time bucket for the names that are asked with another type than A, and the same again for
# the clients of failing names.
_QUERY_NAME_DETAILS_BYTES: Final = 32 * 1_024

# The room for names in each time bucket. A name takes 25 bytes more than its length.
QUERY_NAME_TABLE_BYTES: Final = 288 * 1_024

# The maximum size of each ranking that a node contributes to a summary.
_QUERY_RANKING_BYTES: Final = 256 * 1_024


class _Layout(NamedTuple):
    window_s: int
    bucket_s: int
    step_s: int
    """The resolution of the time series."""


_LAYOUTS: Final[dict[Window, _Layout]] = {
    "5m": _Layout(300, 60, 10),
    "1h": _Layout(3_600, 300, 60),
    "24h": _Layout(86_400, 3_600, 1_800),
}
# The tables of a bucket. The key of a name or a step ends with a byte for the response code.
_NAMES, _CLIENTS, _TYPES, _STEPS, _NODE_TYPES, _NODE_STEPS, _NAME_TYPES, _ASKERS = _TABLES = range(8)
_TYPE_BYTES: Final = 2
"""A key of `_NAME_TYPES` is a type other than A, followed by a key of `_NAMES`."""
_ASKER_BYTES: Final = 17
"""A key of `_ASKERS` is a client's length and padded address, followed by a failing key of `_NAMES`."""
_USUAL_TYPE_SHARE: Final = 0.75
"""Browsers ask for A, AAAA and HTTPS together. Only above this share do other types say more than A."""
_NO_SCOPE: Final = b""
_SUM_CAPACITY: Final = 2
"""The tables that add up a window are this many times as large as those of a bucket."""
_ROW_OVERHEAD_BYTES: Final = 32
_PIECE_ROWS: Final = 250
"""A summary pauses after it has added up or formatted this many rows."""
_CONTENTS_DECODER: Final = msgspec.msgpack.Decoder(Contents)
_SCOPE_DECODER: Final = msgspec.msgpack.Decoder(Scope)


@lru_cache(maxsize=256)  # The keys of a scope then share one object.
def _encode_scope(scope: Scope) -> bytes:
    return msgspec.msgpack.encode(scope)


def _capacity_bytes(table: int) -> int:
    if table in (_NODE_TYPES, _NODE_STEPS):
        return _QUERY_NODE_TABLE_BYTES
    if table in (_NAME_TYPES, _ASKERS):
        return _QUERY_NAME_DETAILS_BYTES
    return QUERY_NAME_TABLE_BYTES if table == _NAMES else _QUERY_TABLE_BYTES


class _PackedBucket(NamedTuple):
    start_s: int
    is_estimate: bool
    tables: list[bytes]


class _Bucket:
    def __init__(self, start_s: int) -> None:
        self.start_s = start_s
        self.is_estimate = False
        self.tables = [Table(_capacity_bytes(table)) for table in _TABLES]

    def pack(self) -> _PackedBucket:
        # The encoder's result has spare room at its end, which a copy doesn't.
        tables = [bytes(memoryview(msgspec.msgpack.encode(table.contents()))) for table in self.tables]
        return _PackedBucket(self.start_s, self.is_estimate, tables)


class _Ring:
    def __init__(self, layout: _Layout, now_s: int) -> None:
        self.layout = layout
        self.current = _Bucket(now_s - now_s % layout.bucket_s)
        self.earlier: deque[_PackedBucket] = deque(maxlen=layout.window_s // layout.bucket_s)

    def advance(self, now_s: int) -> None:
        start_s = now_s - now_s % self.layout.bucket_s
        first_s = start_s - self.layout.window_s
        # If the clock is set back a little, the current bucket just lasts longer.
        if start_s <= self.current.start_s <= start_s + self.layout.bucket_s:
            return
        buckets = [*self.earlier, self.current.pack()]
        self.earlier.clear()
        self.earlier.extend(bucket for bucket in buckets if first_s <= bucket.start_s < start_s)
        is_set_back = start_s < self.current.start_s
        self.current = _Bucket(start_s)
        self.current.is_estimate = is_set_back

    def step(self, now_s: int) -> int:
        """Return the number of the current step within its bucket."""
        return max(0, now_s - self.current.start_s) // self.layout.step_s


Query = tuple[Scope, bytes, int, int, bytes, int]
"""A query's scope, lower-cased name, type, response code, packed client address and weight."""


class Statistics:
    """All times are Unix time."""

    def __init__(self, prefixes: ClientPrefixes, now_s: int) -> None:
        self._prefixes = prefixes
        self._started_s = now_s
        self._rings = {window: _Ring(layout, now_s) for window, layout in _LAYOUTS.items()}

    def advance(self, now_s: int) -> None:
        """Forget the queries that are too old."""
        for ring in self._rings.values():
            ring.advance(now_s)

    def add(self, queries: list[Query], now_s: int, *, is_complete: bool = True) -> None:
        """Count some queries. Pass `is_complete=False` if there have been others."""
        self.advance(now_s)
        names = []
        name_types = []
        clients = []
        askers = []
        # These have few values, so it pays to add them up before they go into the tables of each window.
        kinds: dict[tuple[bytes, int, int], int] = {}
        for scope, name, qtype, rcode, client, weight in queries:
            encoded = _encode_scope(scope)
            names.append(((encoded, name + rcode.to_bytes()), weight))
            if qtype != A:
                name_types.append(((encoded, qtype.to_bytes(_TYPE_BYTES) + name + rcode.to_bytes()), weight))
            shortened = self._prefixes.shorten(client)
            clients.append(((encoded, shortened), weight))
            if rcode and shortened:
                asker = (len(shortened).to_bytes() + shortened).ljust(_ASKER_BYTES)
                askers.append(((encoded, asker + name + rcode.to_bytes()), weight))
            kind = (encoded, qtype, rcode)
            kinds[kind] = kinds.get(kind, 0) + weight
        is_estimate = not is_complete or sum(kinds.values()) > len(queries)
        for ring in self._rings.values():
            ring.current.is_estimate |= is_estimate
            tables = ring.current.tables
            for table, samples in (
                (_NAMES, names),
                (_NAME_TYPES, name_types),
                (_CLIENTS, clients),
                (_ASKERS, askers),
            ):
                for key, weight in samples:
                    tables[table].add(key, weight, 1)
            for (encoded, qtype, rcode), count in kinds.items():
                step = bytes((ring.step(now_s), rcode))
                tables[_TYPES].add((encoded, qtype.to_bytes(2)), count, count)
                tables[_STEPS].add((encoded, step), count, count)
                tables[_NODE_TYPES].add((_NO_SCOPE, qtype.to_bytes(2)), count, count)
                tables[_NODE_STEPS].add((_NO_SCOPE, step), count, count)

    def summarize(
        self, window: Window, selection: Selection, limit: int, now_s: int
    ) -> Iterator[Summary | None]:
        """Yield None after each piece of work, and finally the summary. Counting may go on meanwhile."""
        ring = self._rings[window]
        ring.advance(now_s)
        step_s = ring.layout.step_s
        first_s = ring.current.start_s - ring.layout.window_s
        totals = _Totals(selection, range(first_s, now_s + 1, step_s))
        buckets = [*ring.earlier, ring.current.pack()]
        for bucket in buckets:
            yield from totals.add(bucket)
        rankings = yield from totals.rank_names(buckets, self._prefixes, limit)
        for name, steps in totals.rankings(self._prefixes, limit):
            rankings[name] = yield from steps
        yield Summary(
            since_s=max(first_s, min(self._started_s, now_s)),
            started_s=self._started_s,
            step_s=step_s,
            total=sum(rcodes.total() for rcodes in totals.series.values()),
            is_estimate=rankings["rcodes"].is_estimate,
            series=tuple(Point(start_s, dict(rcodes)) for start_s, rcodes in sorted(totals.series.items())),
            **rankings,
        )


_RankingSteps = Generator[None, None, Ranking]


class _Totals:
    """Adds up the counts of the selected scopes in several buckets."""

    def __init__(self, selection: Selection, steps: range) -> None:
        self._selection = selection
        self._step_s = steps.step
        is_whole_node = selection == Selection()
        self._types_table = _NODE_TYPES if is_whole_node else _TYPES
        self._steps_table = _NODE_STEPS if is_whole_node else _STEPS
        self._sums = {
            table: Table(_SUM_CAPACITY * _capacity_bytes(table))
            for table in (_NAMES, _CLIENTS, self._types_table)
        }
        self._zones: Counter[bytes] = Counter()
        self._views: Counter[bytes] = Counter()
        self._estimated_tables: set[int] = set()
        self.series: dict[int, Counter[str]] = {start_s: Counter() for start_s in steps}

    def add(self, bucket: _PackedBucket) -> Iterator[None]:
        for table, total in self._sums.items():
            yield
            for counts in self._read(bucket, table).values():
                for number, (item, count) in enumerate(counts.items()):
                    if number % _PIECE_ROWS == 0:
                        yield
                    total.add((_NO_SCOPE, item), count, count)
        for counts in self._read(bucket, self._steps_table).values():
            for item, count in counts.items():
                rcodes = self.series.setdefault(bucket.start_s + item[0] * self._step_s, Counter())
                rcodes[rcode_name(item[1])] += count
        for encoded, counts in self._read(bucket, _STEPS).items():
            scope = _SCOPE_DECODER.decode(encoded)
            view = next(iter(self._selection.visible_views(scope)), "")
            self._zones[scope.zone.encode()] += sum(counts.values())
            self._views[view.encode()] += sum(counts.values())

    def _read(self, bucket: _PackedBucket, table: int) -> dict[bytes, dict[bytes, int]]:
        counts, lossy_scopes = _CONTENTS_DECODER.decode(bucket.tables[table])
        if bucket.is_estimate or lossy_scopes is None or any(map(self._is_selected, lossy_scopes)):
            self._estimated_tables.add(table)
        return {scope: items for scope, items in counts.items() if self._is_selected(scope)}

    def _is_selected(self, scope: bytes) -> bool:
        return scope == _NO_SCOPE or self._selection.includes(_SCOPE_DECODER.decode(scope))

    def _sum(self, table: int) -> dict[bytes, int]:
        counts, lossy_scopes = self._sums.pop(table).contents()
        if lossy_scopes:
            self._estimated_tables.add(table)
        return counts.get(_NO_SCOPE, {})

    def rank_names(
        self, buckets: list[_PackedBucket], prefixes: ClientPrefixes, limit: int
    ) -> Generator[None, None, dict[str, Ranking]]:
        """Rank the names and the failing names, once all buckets have been added.

        The sum only nominates names, which are then counted again. Their counts are thus exact unless a
        bucket itself has lost some, and `omitted_count` covers the names that the sum has evicted.
        """
        most_lost = self._sums[_NAMES].most_lost
        names, failing = _split_names(self._sums.pop(_NAMES))
        yield
        leaders: list[bytes] = []
        # Names that don't exist are listed apart from the errors, so each kind has its own leaders.
        errors = {key: count for key, count in failing.items() if key[-1] != Rcode.NXDOMAIN}
        for counts in (names, failing, errors):
            leaders += _descending(counts)[: limits.QUERY_TOP_MAX]
            yield
        types = yield from self._other_types(buckets, leaders)
        scopes: dict[bytes, Counter[bytes]] = {}
        if self._selection.grants is None:  # Examples would tell a restricted reader who shares a view.
            scopes = {key: Counter() for key in leaders}
        names = dict.fromkeys(names, 0)
        failing = dict.fromkeys(failing, 0)
        rcodes = set()
        for bucket in buckets:
            for scope, items in self._read(bucket, _NAMES).items():
                for number, (item, count) in enumerate(items.items()):
                    if number % _PIECE_ROWS == 0:
                        yield
                    rcodes.add(item[-1])
                    for counts, key in ((names, item[:-1]), (failing, item)):
                        if key in counts:
                            counts[key] += count
                        if key in scopes:
                            scopes[key][scope] += count
        clients = yield from self._example_clients(buckets, scopes)

        def row(key: bytes, count: int, name: bytes, rcode: str) -> Row:
            client = prefixes.to_text(clients.get(key, b""))
            return Row(name_to_text(name), count, rcode, client, _usual_type(types.get(key), count))

        def name_row(key: bytes, count: int) -> Row:
            return row(key, count, name=key, rcode="")

        def failing_row(key: bytes, count: int) -> Row:
            return row(key, count, name=key[:-1], rcode=rcode_name(key[-1]))

        is_estimate = _NAMES in self._estimated_tables
        most_lost_failing = most_lost if any(rcodes) else 0
        return {
            "names": (yield from _rank(names, name_row, limit, is_estimate, most_lost * len(rcodes))),
            "failing": (yield from _rank(failing, failing_row, limit, is_estimate, most_lost_failing)),
        }

    def _other_types(
        self, buckets: list[_PackedBucket], keys: list[bytes]
    ) -> Generator[None, None, dict[bytes, Counter[int]]]:
        """Count the types other than A for each key, which is a name with or without a response code."""
        types: dict[bytes, Counter[int]] = {key: Counter() for key in keys}
        for bucket in buckets:
            yield
            for items in self._read(bucket, _NAME_TYPES).values():
                for item, count in items.items():
                    for key in (item[_TYPE_BYTES:-1], item[_TYPE_BYTES:]):
                        if key in types:
                            types[key][int.from_bytes(item[:_TYPE_BYTES])] += count
        return types

    def _example_clients(
        self, buckets: list[_PackedBucket], scopes: Mapping[bytes, Counter[bytes]]
    ) -> Generator[None, None, dict[bytes, bytes]]:
        """For each key, find the client of its main scope that has the highest count in any bucket.

        For a failure, only its own queries count, unless they have been evicted.
        """
        main_scopes = {key: max(counts, key=counts.__getitem__) for key, counts in scopes.items()}
        busiest = dict.fromkeys(main_scopes.values(), (0, b""))
        askers: dict[bytes, tuple[int, bytes]] = {}
        for bucket in buckets:
            yield
            for scope, items in self._read(bucket, _ASKERS).items():
                for item, count in items.items():
                    key = item[_ASKER_BYTES:]
                    if main_scopes.get(key) == scope:
                        askers[key] = max(askers.get(key, (0, b"")), (count, item[1 : 1 + item[0]]))
            for scope, clients in self._read(bucket, _CLIENTS).items():
                if scope in busiest:
                    known = ((count, client) for client, count in clients.items() if client)
                    busiest[scope] = max([busiest[scope], *known])
        return {key: askers.get(key, busiest[scope])[1] for key, scope in main_scopes.items()}

    def rankings(self, prefixes: ClientPrefixes, limit: int) -> Iterator[tuple[str, _RankingSteps]]:
        def rank(table: int, counts: Mapping[bytes, int], to_text: Callable[[bytes], str]) -> _RankingSteps:
            return _rank(counts, lambda key, count: Row(to_text(key), count), limit, table in estimated)

        estimated = self._estimated_tables
        yield "clients", rank(_CLIENTS, self._sum(_CLIENTS), prefixes.to_text)
        types = self._sum(self._types_table)
        yield "types", rank(self._types_table, types, lambda key: type_name(int.from_bytes(key)))
        yield "zones", rank(_STEPS, self._zones, bytes.decode)
        yield "views", rank(_STEPS, self._views, bytes.decode)
        rcodes = {name.encode(): count for name, count in sum(self.series.values(), Counter()).items()}
        yield "rcodes", rank(self._steps_table, rcodes, bytes.decode)


def _split_names(table: Table) -> tuple[dict[bytes, int], dict[bytes, int]]:
    """Return the counts by name, and those of the failures by name and response code."""
    by_rcode = table.contents().counts.get(_NO_SCOPE, {})
    names: Counter[bytes] = Counter()
    for key, count in by_rcode.items():
        names[key[:-1]] += count
    return names, {key: count for key, count in by_rcode.items() if key[-1]}


def _usual_type(other_types: Counter[int] | None, count: int) -> str:
    if other_types is None or other_types.total() <= _USUAL_TYPE_SHARE * count:
        return ""
    return type_name(max(sorted(other_types), key=other_types.__getitem__))


def _descending(counts: Mapping[bytes, int]) -> list[bytes]:
    # Two stable sorts are several times as fast as one that compares tuples.
    return sorted(sorted(counts), key=counts.__getitem__, reverse=True)


def _rank(
    counts: Mapping[bytes, int],
    to_row: Callable[[bytes, int], Row],
    limit: int,
    is_estimate: bool,
    omitted_count: int = 0,
) -> _RankingSteps:
    """`omitted_count` is the highest count that a key outside `counts` can have."""
    yield
    rows: list[Row] = []
    size = 0
    for key in _descending(counts):
        if len(rows) % _PIECE_ROWS == 0:
            yield
        count = counts[key]
        row = to_row(key, count)
        size += len(row.key) + _ROW_OVERHEAD_BYTES
        if len(rows) == limit or size > _QUERY_RANKING_BYTES:
            omitted_count = max(omitted_count, count)
            break
        rows.append(row)
    rows.sort(key=lambda row: (-row.count, row.key, row.rcode))
    return Ranking(tuple(rows), is_estimate, omitted_count)
