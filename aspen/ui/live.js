// What the node says of itself and of whoever asks, every two seconds while somebody looks: `live.follow` hears each
// round. `live.status` and `live.metrics` are null for a token that may not read the cluster.

import { get, json } from "./api.js";
import { learn, mayRead } from "./rights.js";

export const EVERY_MS = 2_000;
export const SPAN_MS = 300_000;

/** Prometheus' text format, as far as this node writes it: name → [{labels, value}]. */
function parseMetrics(text) {
  const families = new Map();
  for (const line of text.split("\n")) {
    const found = /^([a-zA-Z_:][\w:]*)(?:\{(.*)\})? (\S+)/.exec(line);
    if (!found) continue;
    const labels = {};
    for (const [, name, value] of (found[2] ?? "").matchAll(/(\w+)="((?:[^"\\]|\\.)*)"/g))
      labels[name] = value.replace(/\\(.)/g, (_, escaped) => (escaped === "n" ? "\n" : escaped));
    const samples = families.get(found[1]) ?? [];
    samples.push({ labels, value: Number(found[3]) });
    families.set(found[1], samples);
  }
  return families;
}

/** The value of a metric that has no labels, or of those of its samples that `where` takes, summed. */
export function value(metrics, name, where = () => true) {
  const samples = metrics?.get(name)?.filter(({ labels }) => where(labels));
  return samples?.length ? samples.reduce((sum, sample) => sum + sample.value, 0) : undefined;
}

/** The node's latest answers and the samples that plots are made of. */
class Live {
  status = null;
  health = null;
  metrics = null;
  error = null;
  answeredAt = 0;
  samples = [];
  #listeners = new Set();
  #timer = 0;
  #asking = false;

  /** Call `listener` after each round, until `signal` is aborted. */
  follow(listener, signal) {
    if (signal?.aborted) return;
    this.#listeners.add(listener);
    signal?.addEventListener("abort", () => this.#listeners.delete(listener));
    if (this.answeredAt || this.error) listener();
  }

  start() {
    document.addEventListener("visibilitychange", () => this.now());
    this.now();
  }

  /** Ask at once, and then again and again. */
  now() {
    clearTimeout(this.#timer);
    if (document.hidden || this.#asking) return;
    this.#asking = true;
    this.#round().finally(() => {
      this.#asking = false;
      if (!document.hidden) this.#timer = setTimeout(() => this.now(), EVERY_MS);
    });
  }

  async #round(isRepeated = false) {
    try {
      learn(await json("/v1/tokens/self"));
      const [health, status, metrics] = await Promise.all([
        json("/health", { also: [503] }),
        mayRead("cluster") ? json("/v1/cluster/status") : null,
        mayRead("cluster") ? get("/metrics").then(async (answer) => parseMetrics(await answer.text())) : null,
      ]);
      Object.assign(this, { status, health, metrics, error: null, answeredAt: Date.now() });
      const at = performance.now();
      this.samples = [...this.samples.filter((sample) => sample.at > at - SPAN_MS), { at, metrics }];
    } catch (error) {
      // Another token may have been entered between the requests.
      if (error.status === 403 && !isRepeated) return this.#round(true);
      this.error = error;
      if (error.status === 401 || error.status === 403) learn(null);
    }
    for (const listener of [...this.#listeners]) listener();
  }
}

export const live = new Live();
