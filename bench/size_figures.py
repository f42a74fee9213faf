"""Computes and formats the results of `bench.size`: probe latencies and memory growth."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from statistics import median
from typing import NamedTuple

from bench.ratios import ratio_text

PROBE_KINDS = ("get", "put")


class Sample(NamedTuple):
    """One line of output from `bench.size_probe`."""

    kind: str
    at: float
    value: float
    """The latency of a request in seconds, or the memory of a process in KiB."""


class Wait(NamedTuple):
    """The probe's latency for one kind of request."""

    median_ms: float
    longest_ms: float


class Measured(NamedTuple):
    """The measurements of one operation at one size."""

    took: float | None
    """The duration in seconds or the rate per second, or None if the operation failed."""
    most_mib: float = 0.0
    """The peak memory growth."""
    stays_mib: float = 0.0
    waits: tuple[Wait | None, ...] = (None, None)
    """The latency for each of `PROBE_KINDS`, or None if there was no response."""


FAILED = Measured(None)


def read_sample(line: str) -> Sample:
    kind, at, value = line.split()
    return Sample(kind, float(at), float(value))


def waited(samples: Sequence[Sample], kind: str, begin: float, end: float) -> Wait | None:
    """Return the latency of the requests that were in flight between `begin` and `end`.

    If there were no such requests, use the next request instead.
    """
    requests = [sample for sample in samples if sample.kind == kind and sample.at + sample.value >= begin]
    latencies_s = [sample.value for sample in requests if sample.at <= end] or [
        sample.value for sample in requests[:1]
    ]
    return Wait(median(latencies_s) * 1e3, max(latencies_s) * 1e3) if latencies_s else None


def grown(samples: Sequence[Sample], kind: str, begin: float) -> tuple[float, float]:
    """Return the peak and final memory growth of a process since `begin`, in MiB."""
    before = [sample.value for sample in samples if sample.kind == kind and sample.at < begin]
    after = [sample.value for sample in samples if sample.kind == kind and sample.at >= begin]
    if not before or not after:
        return 0.0, 0.0
    return max(0.0, max(after) - before[-1]) / 1024, max(0.0, after[-1] - before[-1]) / 1024


def answered_since(samples: Sequence[Sample], moment: float) -> bool:
    """Return True if both a read and a write that were sent after `moment` have completed."""
    return {sample.kind for sample in samples if sample.at > moment}.issuperset(PROBE_KINDS)


def unanswered(samples: Sequence[Sample], now: float) -> list[Sample]:
    """Return a sample for each pending request, as if it had started after its predecessor and ended now."""
    last = {sample.kind: sample.at + sample.value for sample in samples if sample.kind in PROBE_KINDS}
    return [Sample(kind, at, now - at) for kind, at in last.items()]


def line(name: str, ours: float | None, theirs: float | None, peer: str, digits: int) -> str:
    """Format a result like the other benchmarks do. A missing value is shown as `failed`."""
    values = ("failed" if value is None else f"{value:.{digits}f}" for value in (ours, theirs))
    ratio = ratio_text(name, ours, theirs)
    return "bench: {} aspen={} peer={} ({}) ratio={}".format(name, *values, peer, ratio)


def lines(
    name: str, unit: str, small_count: int, small: Measured, large: Measured, idle: Sequence[Wait | None]
) -> Iterator[str]:
    """Format all results of an operation.

    Each result at the large size is compared with the small size, except that the median latency is compared
    with the idle node.
    """
    peer = str(small_count)
    yield line(f"{name}_{unit}", large.took, small.took, peer, 4 if unit == "s" else 0)
    yield line(f"{name}_mib", large.most_mib, small.most_mib, peer, 1)
    yield line(f"{name}_stays_mib", large.stays_mib, small.stays_mib, peer, 1)
    for kind, before, with_small, with_large in zip(PROBE_KINDS, idle, small.waits, large.waits, strict=True):
        idle_ms = before.median_ms if before else None
        yield line(f"{name}_{kind}_ms", with_large.median_ms if with_large else None, idle_ms, "idle", 2)
        longest = [each.longest_ms if each else None for each in (with_large, with_small)]
        yield line(f"{name}_{kind}_longest_ms", *longest, peer, 1)
