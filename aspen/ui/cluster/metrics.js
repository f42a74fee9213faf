// Rates and quantiles: differences between two answers of /metrics (docs/reference/metrics.md has the names).

import { EVERY_MS, live, value } from "../live.js";

const WINDOW = 5; // samples that a latency is taken over

/** A histogram's buckets, `[upper bound, how many took no longer]`, summed over its labels. */
function buckets(metrics, name, where = () => true) {
  const sums = new Map();
  for (const { labels, value } of metrics?.get(`${name}_bucket`) ?? []) {
    if (!where(labels)) continue;
    const bound = labels.le === "+Inf" ? Infinity : Number(labels.le);
    sums.set(bound, (sums.get(bound) ?? 0) + value);
  }
  return [...sums].sort((one, other) => one[0] - other[0]);
}

/** The quantile of what came between two states of a histogram; undefined if nothing came. */
function quantile(before, after, q) {
  const old = new Map(before);
  const grown = after.map(([bound, number]) => [bound, number - (old.get(bound) ?? 0)]);
  const all = grown.at(-1)?.[1] ?? 0;
  if (all <= 0) return undefined;
  let [floor, below] = [0, 0];
  for (const [bound, number] of grown) {
    if (number >= q * all) {
      if (bound === Infinity) return floor;
      return floor + ((bound - floor) * (q * all - below)) / Math.max(number - below, 1);
    }
    [floor, below] = [bound, number];
  }
  return floor;
}

/** `[when, of(metrics now, those `window` samples before, seconds between)]`; undefined where nobody asked for a while. */
function series(of, window) {
  return live.samples.slice(1).map((now, at) => {
    const before = live.samples[Math.max(0, at + 1 - window)];
    const ms = now.at - before.at;
    return [now.at, ms > window * 3 * EVERY_MS ? undefined : of(now.metrics, before.metrics, ms / 1_000)];
  });
}

/** How fast a counter grows, per second; undefined over a restart, after which it counts from 0. */
export function rates(name, where) {
  return series((now, before, seconds) => {
    const grown = value(now, name, where) - (value(before, name, where) ?? 0);
    return grown >= 0 ? grown / seconds : undefined;
  }, 1);
}

/** A quantile of a histogram, in seconds, over the last ten. */
export function quantiles(name, q, where) {
  return series(
    (now, before) => quantile(buckets(before, name, where), buckets(now, name, where), q),
    WINDOW,
  );
}
