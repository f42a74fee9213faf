// The chart of queries over time: a bar for each step, stacked by response code.

import { Plot } from "../cluster/plot.js";
import { svgElement } from "../dom.js";
import { formatCompact, formatCount, formatDateTime, formatDuration } from "../format.js";

/** @typedef {[time: number, value: number][]} Line */

/** The codes with a colour of their own. */
export const RCODES = ["NOERROR", "NXDOMAIN", "REFUSED", "SERVFAIL"];
const HEIGHT = 190;
const MIN_PEAK = 5; // This keeps the axis at whole numbers.
const BAR_FRACTION = 0.78;
const LABEL_WIDTH = 64;
const LABEL_MINUTES = [1, 2, 5, 10, 20, 30, 60, 120, 240, 360, 720];
const MINUTE_MS = 60_000;

/** @param {number[]} numbers */
const sum = (numbers) => numbers.reduce((total, number) => total + number, 0);

/** @param {number} ms */
export const formatClock = (ms) => formatDateTime(ms).split(" ")[1];

export class QueryChart extends Plot {
  #stepMs = MINUTE_MS;
  #mark = "";

  constructor() {
    super("Queries over time", formatCompact, MIN_PEAK, HEIGHT);
    this.element.className = "query-chart";
  }

  /** @param {import("./summary.js").Summary} summary */
  showSummary({ series, step_s: stepS, is_estimate: isEstimate }) {
    this.#stepMs = stepS * 1_000;
    this.#mark = isEstimate ? "≈" : "";
    this.spanMs = series.length * this.#stepMs;
    /** @param {(rcode: string) => boolean} includes */
    const line = (includes) =>
      series.map(({ start_s: startS, rcodes }) => {
        const counts = Object.entries(rcodes).map(([rcode, count]) => (includes(rcode) ? count : 0));
        return [(startS + stepS) * 1_000, sum(counts)];
      });
    const lines = Object.fromEntries(RCODES.map((rcode) => [rcode, line((each) => each === rcode)]));
    const other = line((rcode) => !RCODES.includes(rcode));
    this.draw(other.some(([, count]) => count) ? { ...lines, other } : lines);
  }

  /**
   * A point's time is the end of its bar.
   * @param {number} time
   */
  leftEdge(time) {
    return this.x(time - this.#stepMs);
  }

  /** @param {Line[]} lines */
  peak(lines) {
    return Math.max(...(lines[0] ?? []).map((_, step) => sum(lines.map((line) => line[step][1]))));
  }

  /**
   * @param {Line[]} lines
   * @param {(value: number) => number} y
   */
  marks(lines, y) {
    return lines.map((line, index) => {
      const bars = line.map(([time, count], step) => {
        const below = sum(lines.slice(0, index).map((lower) => lower[step][1]));
        const left = this.leftEdge(time);
        const width = (this.x(time) - left) * BAR_FRACTION;
        return count ? `M${left},${y(below)}V${y(below + count)}h${width}V${y(below)}z` : "";
      });
      return svgElement("path", { class: `bars line-${index}`, d: bars.join("") });
    });
  }

  /**
   * Label as many round times as fit.
   * @param {number} end
   */
  timeLabels(end) {
    const minutes = LABEL_MINUTES.find((each) => this.x(end) - this.x(end - each * MINUTE_MS) >= LABEL_WIDTH);
    if (!minutes) return [];
    const intervalMs = minutes * MINUTE_MS;
    const localEnd = end - new Date(end).getTimezoneOffset() * MINUTE_MS;
    const labels = [];
    for (let time = end - (localEnd % intervalMs); time > end - this.spanMs; time -= intervalMs)
      labels.push([time, formatClock(time).slice(0, "hh:mm".length), "middle"]);
    return labels;
  }

  /** @param {number | undefined} selected */
  describeTime(selected) {
    if (selected === undefined) return `${formatDuration(this.#stepMs)} per bar`;
    return `${formatClock(selected - this.#stepMs)} to ${formatClock(selected)}`;
  }

  /**
   * Return the count of the selected bar, or else that of the whole window.
   * @param {Line} line
   * @param {number | undefined} selected
   */
  reading(line, selected) {
    const points = line.filter(([time]) => selected === undefined || time === selected);
    return this.#mark + formatCount(sum(points.map(([, count]) => count)));
  }
}
