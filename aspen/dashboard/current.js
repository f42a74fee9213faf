// Keeps a list, or anything else that a page reads from the node, current.

import { errorState, h, redraw, setText } from "./dom.js";
import { toSentence } from "./format.js";
import { live } from "./live.js";

/**
 * Call `draw(await read())` now, after every poll of the node, and as soon as a hidden tab is shown again.
 * `draw` should use `redraw` or `update`, so that the focus and the selection survive.
 *
 * If the first read fails, `place` shows the error. After that, it keeps its content, below a warning.
 *
 * Returns a function that reads and draws at once, for use after a write or when a filter has changed. It
 * doesn't throw. An older response never replaces a newer one.
 *
 * @template Data
 * @param {HTMLElement} place The element that `draw` fills.
 * @param {object} options
 * @param {string} options.what Completes "Could not load", as in "the views".
 * @param {() => Promise<Data>} options.read
 * @param {(data: Data) => unknown} options.draw
 * @param {AbortSignal} options.signal
 * @param {number} [options.intervalMs] The least time between two reads, for a read that is costly.
 * @returns {() => Promise<void>}
 */
export function keepCurrent(place, { what, read, draw, signal, intervalMs = 0 }) {
  const warning = h("p", { class: "problem", role: "alert" });
  let lastStarted = 0;
  let lastFinished = 0;
  let hasDrawn = false;

  /** @param {Error} error */
  function showFailure(error) {
    if (!hasDrawn) redraw(place, error.message, () => errorState(`Could not load ${what}`, error, refresh));
    else if (!live.error) {
      // The header already reports a node that is down.
      setText(warning, toSentence(`This may be outdated: ${error.message}`));
      if (!warning.isConnected) place.before(warning);
    }
  }

  async function refresh() {
    const number = ++lastStarted;
    const [outcome] = await Promise.allSettled([read()]);
    if (signal.aborted || number < lastFinished) return;
    lastFinished = number;
    if (outcome.status === "rejected") return showFailure(outcome.reason);
    warning.remove();
    hasDrawn = true;
    await draw(outcome.value);
  }

  live.repeat(intervalMs, refresh, signal);
  return refresh;
}
