"""Makes Prometheus metric families from the counters of a node's parts.

Names follow Prometheus' conventions: base units, and `_total` is added to the name of a counter.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from itertools import accumulate
from typing import Any

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily
from prometheus_client.exposition import generate_latest
from prometheus_client.metrics_core import Metric
from prometheus_client.process_collector import ProcessCollector
from prometheus_client.registry import Collector

from aspen.telemetry.descriptors import DESCRIPTORS
from aspen.telemetry.histogram import Histogram


class Page(Collector):
    """The metrics page of one node. Subclasses yield the metrics in `collect`, which each request calls.
    There is no global registry, so one process can have several pages."""

    def __init__(self) -> None:
        self._process = ProcessCollector(registry=None)
        DESCRIPTORS.keep_reserve()

    def render(self) -> bytes:
        """All metrics in the text format."""
        with DESCRIPTORS.lent():  # what the kernel knows of a process is read from files
            return generate_latest(self)


def gauge(name: str, meaning: str, value: float) -> Metric:
    return GaugeMetricFamily(name, meaning, value=value)


def counter(name: str, meaning: str, value: float) -> Metric:
    return CounterMetricFamily(name, meaning, value=value)


def counters(
    name: str, meaning: str, label: str, counts: Mapping[str, float], known: Iterable[str] = ()
) -> Metric:
    """The label values in `known` are shown from the start, with 0. Otherwise a rate would miss their first
    event."""
    family = CounterMetricFamily(name, meaning, labels=[label])
    for value, count in sorted({**dict.fromkeys(known, 0), **counts}.items()):
        family.add_metric([value], count)
    return family


def gauges(name: str, meaning: str, label: str, values: Mapping[str, float]) -> Metric:
    family = GaugeMetricFamily(name, meaning, labels=[label])
    for value, shown in values.items():
        family.add_metric([value], shown)
    return family


def histogram(name: str, meaning: str, found: Histogram) -> Metric:
    return HistogramMetricFamily(name, meaning, cumulative(found.bounds, found.buckets), found.sum)


def histograms(name: str, meaning: str, label: str, found: Mapping[str, Histogram]) -> Metric:
    family = HistogramMetricFamily(name, meaning, labels=[label])
    for value, each in found.items():
        family.add_metric([value], cumulative(each.bounds, each.buckets), each.sum)
    return family


def cumulative(bounds: Sequence[float], buckets: Sequence[int]) -> list[Any]:
    """Buckets in Prometheus' form: (upper bound, number of values up to it)."""
    return list(zip([*map(repr, bounds), "+Inf"], accumulate(buckets), strict=True))
