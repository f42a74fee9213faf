"""Keeps the last few minutes of the metrics that the dashboard charts, so that no chart starts empty."""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Final

import lmdb
from prometheus_client.metrics_core import Metric

from aspen.errors import StorageError
from aspen.http.server.routing import Call
from aspen.operations.node_types import HistorySample, RecentMetrics, Series

# For the dashboard's charts, a node samples a few metrics at this interval, and keeps five minutes of them.
METRICS_HISTORY_INTERVAL_MS: Final = 2_000
METRICS_HISTORY_SAMPLES: Final = 151


_CHARTED: Final = frozenset(
    {
        "aspen_dns_queries_total",
        "aspen_dns_response_seconds_bucket",
        "aspen_raft_applied_index",
        "aspen_raft_proposal_seconds_bucket",
        "aspen_raft_proposal_seconds_count",
    }
)
_KEPT_LABELS: Final = ("transport", "le")
"""A series is summed over its other labels."""

_SeriesKey = tuple[str, tuple[tuple[str, str], ...]]


class MetricsHistory:
    def __init__(self, collect: Callable[[], Iterable[Metric]]) -> None:
        """`collect` returns at least the charted metrics."""
        self._collect = collect
        self._series: dict[_SeriesKey, None] = {}
        """All series so far, in order of appearance. Their labels have only a few possible values."""
        self._samples: deque[tuple[float, tuple[float, ...]]] = deque(maxlen=METRICS_HISTORY_SAMPLES)

    async def run_forever(self) -> None:
        while True:
            with suppress(StorageError, lmdb.Error, OSError):  # The store is being replaced, or has failed.
                self._sample()
            await asyncio.sleep(METRICS_HISTORY_INTERVAL_MS / 1_000)

    def _sample(self) -> None:
        values = dict.fromkeys(self._series, 0.0)
        for family in self._collect():
            for sample in family.samples:
                if sample.name in _CHARTED:
                    labels = tuple(
                        (name, sample.labels[name]) for name in _KEPT_LABELS if name in sample.labels
                    )
                    key = (sample.name, labels)
                    values[key] = values.get(key, 0.0) + sample.value
        self._series = dict.fromkeys(values)
        self._samples.append((time.monotonic(), tuple(values.values())))

    async def get(self, call: Call) -> RecentMetrics:
        now_s = time.monotonic()
        series = tuple(Series(name, dict(labels)) for name, labels in self._series)
        samples = tuple(
            HistorySample(round((now_s - at_s) * 1_000), values) for at_s, values in self._samples
        )
        return RecentMetrics(METRICS_HISTORY_INTERVAL_MS, series, samples)
