"""Builds Prometheus metric families from the counters that a node's components keep.

Names follow Prometheus conventions. They use base units, and `_total` is appended to counter names.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from itertools import accumulate
from typing import Any

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily
from prometheus_client.exposition import generate_latest
from prometheus_client.metrics_core import Metric
from prometheus_client.process_collector import ProcessCollector as BaseProcessCollector
from prometheus_client.registry import Collector

from aspen.base.linux import CLOCK_BOOTTIME
from aspen.base.telemetry.descriptors import DESCRIPTORS
from aspen.base.telemetry.histogram import Histogram


class ProcessCollector(BaseProcessCollector):
    """Collects the `process_…` metrics, even if /proc shows only processes (systemd's `ProcSubset=pid`).

    The base class reads the boot time from /proc/stat, and collects nothing if that file is hidden.
    """

    def _boot_time(self) -> float:
        return round(time.time() - time.clock_gettime(CLOCK_BOOTTIME))


class MetricsPage(Collector):
    """The base class for a metrics page. Subclasses implement `collect`, which is called on every scrape.

    There is no global registry, so one process can serve several pages.
    """

    def __init__(self) -> None:
        self._process_collector = ProcessCollector(registry=None)
        DESCRIPTORS.keep_reserve()

    def render(self) -> bytes:
        return render_page(self)


def render_page(page: Collector) -> bytes:
    """Return all metrics in the Prometheus text format."""
    with DESCRIPTORS.borrow_reserve():  # The process metrics are read from files.
        return generate_latest(page)


def gauge(name: str, help_text: str, value: float) -> Metric:
    return GaugeMetricFamily(name, help_text, value=value)


def counter(name: str, help_text: str, value: float) -> Metric:
    return CounterMetricFamily(name, help_text, value=value)


def counters(
    name: str, help_text: str, label: str, counts: Mapping[str, float], initial_labels: Iterable[str] = ()
) -> Metric:
    """Return a counter family with one label.

    The label values in `initial_labels` are exported as 0 from the start. Otherwise `rate()` would miss their
    first increment.
    """
    family = CounterMetricFamily(name, help_text, labels=[label])
    for label_value, count in sorted({**dict.fromkeys(initial_labels, 0), **counts}.items()):
        family.add_metric([label_value], count)
    return family


def gauges(name: str, help_text: str, label: str, values: Mapping[str, float]) -> Metric:
    family = GaugeMetricFamily(name, help_text, labels=[label])
    for label_value, value in values.items():
        family.add_metric([label_value], value)
    return family


def histogram(name: str, help_text: str, source: Histogram) -> Metric:
    return HistogramMetricFamily(name, help_text, cumulative(source.bounds, source.buckets), source.sum)


def histograms(name: str, help_text: str, label: str, sources: Mapping[str, Histogram]) -> Metric:
    family = HistogramMetricFamily(name, help_text, labels=[label])
    for label_value, source in sources.items():
        family.add_metric([label_value], cumulative(source.bounds, source.buckets), source.sum)
    return family


def cumulative(bounds: Sequence[float], buckets: Sequence[int]) -> list[Any]:
    """Return the buckets as Prometheus expects them, in pairs of upper bound and cumulative count."""
    return list(zip([*map(repr, bounds), "+Inf"], accumulate(buckets), strict=True))


def process_samples(workers: Iterable[tuple[int, int]]) -> defaultdict[str, dict[str, float]]:
    """Return the standard process metrics by name and by worker, given each worker's index and process ID."""
    values: defaultdict[str, dict[str, float]] = defaultdict(dict)
    for index, pid in workers:
        for family in ProcessCollector(pid=partial(int, pid), registry=None).collect():
            for sample in family.samples:
                values[sample.name][str(index)] = sample.value
    return values
