// Polls the cluster's problems for the header, the overview and the members. Only the node decides what is wrong.

import { json } from "./api.js";
import { live } from "./live.js";

/** @typedef {{node_id: number, name: string}} Member */
/**
 * @typedef {object} Problem
 * @property {string} code
 * @property {"critical" | "warning"} severity
 * @property {{kind: string, name: string}} subject
 * @property {Member[]} members
 * @property {number} since_ms
 * @property {string} summary
 * @property {string} remedy
 */
/** @typedef {{problems: Problem[], is_filtered: boolean}} ProblemList */

const REFRESH_MS = 3_000;

/** @param {Problem} problem */
export const badgeKind = ({ severity }) => (severity === "critical" ? "bad" : "warn");

/** @param {Problem} problem */
export const stopsChanges = ({ code }) => ["no_quorum", "no_leader", "level_too_low"].includes(code);

class ClusterProblems extends EventTarget {
  /** @type {ProblemList | null} */
  #list = null;
  /** @type {Error | null} */
  #error = null;

  /** The problems, worst first. It is null while they are unknown, so an old list never looks current. */
  get list() {
    return this.error ? null : this.#list;
  }

  /** @returns {Error | null} */
  get error() {
    return live.error ?? this.#error;
  }

  /**
   * Call `listener` after each poll of the problems or of the node's status.
   * @param {() => void} listener
   * @param {AbortSignal} [signal]
   */
  subscribe(listener, signal) {
    live.subscribe(listener, signal);
    this.addEventListener("change", listener, { signal });
  }

  start() {
    live.repeat(REFRESH_MS, async () => {
      try {
        this.#list = await json("/v1/problems");
        this.#error = null;
      } catch (error) {
        this.#error = /** @type {Error} */ (error);
      }
      this.dispatchEvent(new Event("change"));
    });
  }
}

export const clusterProblems = new ClusterProblems();
