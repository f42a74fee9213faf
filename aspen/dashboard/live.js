// Polls the node's status, health and metrics, and the token's permissions, while the page is visible.
// `live.status` and `live.metrics` are null if the token has no permission to read the cluster.

import { get, json } from "./api.js";
import { identity, mayRead, setIdentity } from "./rights.js";
import { startSession } from "./session.js";

const POLL_INTERVAL_MS = 2_000;

/** Parse the subset of the Prometheus text format that Aspen emits. Maps each name to `[{labels, value}]`. */
function parseMetrics(text) {
  const families = new Map();
  for (const line of text.split("\n")) {
    const match = /^([a-zA-Z_:][\w:]*)(?:\{(.*)\})? (\S+)/.exec(line);
    if (!match) continue;
    const labels = {};
    for (const [, name, value] of (match[2] ?? "").matchAll(/(\w+)="((?:[^"\\]|\\.)*)"/g))
      labels[name] = value.replace(/\\(.)/g, (_, escaped) => (escaped === "n" ? "\n" : escaped));
    const samples = families.get(match[1]) ?? [];
    samples.push({ labels, value: Number(match[3]) });
    families.set(match[1], samples);
  }
  return families;
}

/** Return the sum of a metric's samples whose labels satisfy `where`, or undefined if there are none. */
export function metricValue(metrics, name, where = () => true) {
  const samples = metrics?.get(name)?.filter(({ labels }) => where(labels));
  return samples?.length ? samples.reduce((sum, sample) => sum + sample.value, 0) : undefined;
}

/** The latest poll results. */
class Live {
  status = null;
  health = null;
  metrics = null;
  error = null;
  updatedAt = 0;
  #listeners = new Set();
  #timer = 0;
  #isPolling = false;
  #visibilityChanges = 0;

  /** Call `listener` after each poll, until `signal` is aborted. */
  subscribe(listener, signal) {
    if (signal?.aborted) return;
    this.#listeners.add(listener);
    signal?.addEventListener("abort", () => this.#listeners.delete(listener));
    if (this.updatedAt || this.error) listener();
  }

  /**
   * Call the async function `load` now, and again after a poll once `intervalMs` have passed since it ended.
   * Like the polls, this pauses while the page is hidden. New permissions, the end of an outage and the return to
   * a hidden page don't wait. Pages use this through `keepCurrent`.
   */
  repeat(intervalMs, load, signal) {
    let isLoading = false;
    let dueAt = 0;
    let loadedFor = null;
    this.subscribe(async () => {
      const circumstances = JSON.stringify([identity, this.error === null, this.#visibilityChanges]);
      if (isLoading || !identity.name) return;
      if (performance.now() < dueAt && circumstances === loadedFor) return;
      isLoading = true;
      loadedFor = circumstances;
      try {
        await load();
      } finally {
        isLoading = false;
        dueAt = performance.now() + intervalMs;
      }
    }, signal);
  }

  start() {
    document.addEventListener("visibilitychange", () => {
      this.#visibilityChanges += 1;
      this.pollNow();
    });
    this.pollNow();
  }

  /** Poll immediately, then continue at the regular interval. */
  pollNow() {
    clearTimeout(this.#timer);
    if (document.hidden || this.#isPolling) return;
    this.#isPolling = true;
    this.#poll().finally(() => {
      this.#isPolling = false;
      if (!document.hidden) this.#timer = setTimeout(() => this.pollNow(), POLL_INTERVAL_MS);
    });
  }

  async #poll(isRetry = false) {
    try {
      setIdentity(await json("/v1/tokens/self"));
      startSession(identity);
      const [health, status, metrics] = await Promise.all([
        json("/health", { allowedStatuses: [503] }),
        mayRead("cluster") ? json("/v1/cluster/status") : null,
        mayRead("cluster")
          ? get("/metrics").then(async (response) => parseMetrics(await response.text()))
          : null,
      ]);
      Object.assign(this, { status, health, metrics, error: null, updatedAt: Date.now() });
    } catch (error) {
      // The user may have switched tokens between the requests.
      if (error.status === 403 && !isRetry) return this.#poll(true);
      this.error = error;
      if (error.status === 401 || error.status === 403) setIdentity(null);
    }
    for (const listener of [...this.#listeners]) listener();
  }
}

export const live = new Live();
