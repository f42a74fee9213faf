// A line chart of the last five minutes. The pointer or the arrow keys select a sample to inspect.
// Another kind of chart overrides the methods that follow `draw`.

import { h, setText, show, svgElement } from "../dom.js";

const HISTORY_MS = 300_000;
const HEIGHT = 132;
const TOP = 10;
const BOTTOM = 18;
const LEFT = 52;
const RIGHT = 8;
const TICK_SPACING = 36;

/** Return round tick values for an axis from 0 to `max`. */
function ticks(max, intervals) {
  const power = 10 ** Math.floor(Math.log10(max / intervals));
  const step = power * [1, 2, 5, 10].find((factor) => factor * power >= max / intervals);
  return Array.from({ length: Math.ceil(max / step) + 1 }, (_, index) => index * step);
}

export class Plot {
  #series = {};
  #selectedOffset = null; // The selected sample, if any, counted back from the newest.
  spanMs = HISTORY_MS;

  /** `format` converts a value to text. The y axis extends to at least `floor`. */
  constructor(title, format, floor, height = HEIGHT) {
    Object.assign(this, {
      title,
      format,
      floor,
      height,
      legend: h("p", { class: "note" }),
      timeLabel: h("span", { class: "aside" }),
    });
    this.svg = svgElement("svg", {
      class: "plot",
      role: "img",
      tabindex: "0",
      height,
      "aria-label": title,
    });
    this.element = h(
      "figure",
      null,
      h("figcaption", null, title, " ", this.timeLabel),
      this.svg,
      this.legend,
    );
    const selectSample = (offset) => {
      this.#selectedOffset = offset;
      this.draw();
    };
    this.svg.onpointermove = ({ offsetX }) =>
      selectSample(this.#points.filter(([time]) => this.leftEdge(time) > offsetX).length);
    this.svg.onpointerleave = this.svg.onblur = () => selectSample(null);
    this.svg.onkeydown = ({ key }) => {
      const step = { ArrowLeft: 1, ArrowRight: -1 }[key];
      if (step) selectSample((this.#selectedOffset ?? 0) + step);
    };
    new ResizeObserver(() => this.draw()).observe(this.svg);
  }

  get #points() {
    return Object.values(this.#series)[0] ?? [];
  }

  x(time) {
    const age = (this.#points.at(-1)?.[0] ?? 0) - time;
    return LEFT + (this.svg.clientWidth - LEFT - RIGHT) * (1 - age / this.spanMs);
  }

  /** Draw the chart. `series` maps the name of each line to its `[time, value]` points. */
  draw(series = this.#series) {
    this.#series = series;
    const end = this.#points.at(-1)?.[0] ?? 0;
    let selected;
    if (this.#selectedOffset !== null) {
      this.#selectedOffset = Math.max(0, Math.min(this.#selectedOffset, this.#points.length - 1));
      selected = this.#points.at(-1 - this.#selectedOffset)?.[0];
    }
    const lines = Object.values(series);
    const axisTicks = ticks(Math.max(this.floor, this.peak(lines)), Math.floor(this.height / TICK_SPACING));
    const y = (value) => this.height - BOTTOM - ((this.height - BOTTOM - TOP) * value) / axisTicks.at(-1);
    const text = (x, height, label, anchor = "end") =>
      svgElement("text", { x, y: height, "text-anchor": anchor }, label);
    const gridLine = (d) => svgElement("path", { class: "grid", d });
    show(
      this.svg,
      axisTicks.map((mark) => gridLine(`M${LEFT},${y(mark)}H${this.x(end)}`)),
      axisTicks.map((mark) => text(LEFT - 6, y(mark) + 4, this.format(mark))),
      this.timeLabels(end).map(([time, ...label]) => text(this.x(time), this.height - 3, ...label)),
      selected && gridLine(`M${(this.leftEdge(selected) + this.x(selected)) / 2},${TOP}V${y(0)}`),
      this.marks(lines, y),
    );
    const readings = Object.entries(series).map(([name, line]) => `${name} ${this.reading(line, selected)}`);
    const time = this.describeTime(selected, end);
    setText(this.timeLabel, this.#points.length ? time : "waiting for data");
    show(
      this.legend,
      readings.map((label, index) => h("span", { class: `key line-${index}` }, label)),
    );
    this.svg.setAttribute("aria-label", `${this.title}, ${time}: ${readings.join(", ")}`);
  }

  /** Return the position from which the pointer selects a sample. */
  leftEdge(time) {
    return this.x(time);
  }

  peak(lines) {
    return Math.max(...lines.flat().map(([, value]) => value ?? 0));
  }

  marks(lines, y) {
    const step = ([time, value], index, line) => {
      if (value === undefined) return "";
      const command = line[index - 1]?.[1] === undefined ? "M" : "L";
      return `${command}${this.x(time)},${y(value)}h0`;
    };
    return lines.map((line, index) =>
      svgElement("path", { class: `line-${index}`, d: line.map(step).join("") }),
    );
  }

  /** Return the labels of the time axis, each as `[time, text]` or `[time, text, anchor]`. */
  timeLabels(end) {
    return [4, 2, 0].map((ago) => [end - ago * 60_000, ago ? `−${ago} min` : "now"]);
  }

  /** `selected` is the time of the selected sample, or undefined. */
  describeTime(selected, end) {
    return selected < end ? `${Math.round((end - selected) / 1_000)} s ago` : "now";
  }

  reading(line, selected) {
    return this.format((line.find(([time]) => time === selected) ?? line.at(-1))?.[1]);
  }
}
