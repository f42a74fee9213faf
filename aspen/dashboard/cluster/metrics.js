// Computes rates and quantiles from the samples of its metrics that the node keeps.

import { json } from "../api.js";
import { metricValue } from "../live.js";

const LATENCY_WINDOW = 5; // Samples per latency estimate.

let samples = []; // Each is `{at, metrics}`, with `metrics` in the same form as `live.metrics`.
let intervalMs = 0;

/** Fetch the samples that `rates` and `quantiles` work on. */
export async function loadSamples(signal) {
  const history = await json("/v1/metrics/history", { signal });
  intervalMs = history.interval_ms;
  samples = history.samples.map(({ age_ms: age, values }) => {
    const named = values.map((value, index) => ({ ...history.series[index], value }));
    return { at: -age, metrics: Map.groupBy(named, ({ name }) => name) };
  });
}

/** Return a histogram's buckets as `[upper bound, cumulative count]`, summed over its labels. */
function buckets(metrics, name, where = () => true) {
  const sums = new Map();
  for (const { labels, value } of metrics?.get(`${name}_bucket`) ?? []) {
    if (!where(labels)) continue;
    const bound = labels.le === "+Inf" ? Infinity : Number(labels.le);
    sums.set(bound, (sums.get(bound) ?? 0) + value);
  }
  return [...sums].sort((a, b) => a[0] - b[0]);
}

/** Estimate a quantile of the observations between two scrapes. Returns undefined if there were none. */
function quantile(before, after, q) {
  const previous = new Map(before);
  const increase = after.map(([bound, cumulative]) => [bound, cumulative - (previous.get(bound) ?? 0)]);
  const total = increase.at(-1)?.[1] ?? 0;
  if (total <= 0) return undefined;
  let lowerBound = 0;
  let countBelow = 0;
  for (const [bound, cumulative] of increase) {
    if (cumulative >= q * total) {
      if (bound === Infinity) return lowerBound;
      return (
        lowerBound + ((bound - lowerBound) * (q * total - countBelow)) / Math.max(cumulative - countBelow, 1)
      );
    }
    lowerBound = bound;
    countBelow = cumulative;
  }
  return lowerBound;
}

/**
 * Return a time series of `[time, compute(current, earlier, seconds)]`, where `earlier` is `window` samples
 * older. The value is undefined across a gap in sampling.
 */
function series(compute, window) {
  return samples.slice(1).map((now, index) => {
    const before = samples[Math.max(0, index + 1 - window)];
    const ms = now.at - before.at;
    return [
      now.at,
      ms > window * 3 * intervalMs ? undefined : compute(now.metrics, before.metrics, ms / 1_000),
    ];
  });
}

/** Return a counter's rate per second as a time series. The rate is undefined across a counter reset. */
export function rates(name, where) {
  return series((now, before, seconds) => {
    const increase = metricValue(now, name, where) - (metricValue(before, name, where) ?? 0);
    return increase >= 0 ? increase / seconds : undefined;
  }, 1);
}

/** Return a histogram's quantile as a time series, in seconds, over a sliding ten-second window. */
export function quantiles(name, q, where) {
  return series(
    (now, before) => quantile(buckets(before, name, where), buckets(now, name, where), q),
    LATENCY_WINDOW,
  );
}
