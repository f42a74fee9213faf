// A line chart of the last five minutes. The pointer or the arrow keys select a sample to inspect.

import { h, setText, show, svgElement } from "../dom.js";

const HISTORY_MS = 300_000;
const HEIGHT = 132;
const TOP = 10;
const BOTTOM = 18;
const LEFT = 52;
const RIGHT = 8;

/** Return round tick values for an axis from 0 to `max`. */
function ticks(max) {
  const power = 10 ** Math.floor(Math.log10(max / 3));
  const step = power * [1, 2, 5, 10].find((factor) => factor * power >= max / 3);
  return Array.from({ length: Math.ceil(max / step) + 1 }, (_, index) => index * step);
}

export class Plot {
  #series = {};
  #selectedOffset = 0; // The selected sample, counted back from the newest.

  /** `format` converts a value to text. The y axis extends to at least `floor`. */
  constructor(title, format, floor) {
    Object.assign(this, {
      title,
      format,
      floor,
      legend: h("p", { class: "note" }),
      timeLabel: h("span", { class: "aside" }),
    });
    this.svg = svgElement("svg", {
      class: "plot",
      role: "img",
      tabindex: "0",
      height: HEIGHT,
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
      selectSample(this.#points.filter(([time]) => this.#x(time) > offsetX).length);
    this.svg.onpointerleave = this.svg.onblur = () => selectSample(0);
    this.svg.onkeydown = ({ key }) =>
      selectSample(this.#selectedOffset + ({ ArrowLeft: 1, ArrowRight: -1 }[key] ?? 0));
    new ResizeObserver(() => this.draw()).observe(this.svg);
  }

  get #points() {
    return Object.values(this.#series)[0] ?? [];
  }

  #x(time) {
    const age = (this.#points.at(-1)?.[0] ?? 0) - time;
    return LEFT + (this.svg.clientWidth - LEFT - RIGHT) * (1 - age / HISTORY_MS);
  }

  /** Draw the chart. `series` maps the name of each line to its `[time, value]` points. */
  draw(series = this.#series) {
    this.#series = series;
    this.#selectedOffset = Math.max(0, Math.min(this.#selectedOffset, this.#points.length - 1));
    const end = this.#points.at(-1)?.[0] ?? 0;
    const selected = this.#points.at(-1 - this.#selectedOffset)?.[0] ?? 0;
    const lines = Object.values(series);
    const axisTicks = ticks(Math.max(this.floor, ...lines.flat().map(([, value]) => value ?? 0)));
    const y = (value) => HEIGHT - BOTTOM - ((HEIGHT - BOTTOM - TOP) * value) / axisTicks.at(-1);
    const text = (x, height, label) => svgElement("text", { x, y: height, "text-anchor": "end" }, label);
    const step = ([time, value], index, line) => {
      if (value === undefined) return "";
      const command = line[index - 1]?.[1] === undefined ? "M" : "L";
      return `${command}${this.#x(time)},${y(value)}h0`;
    };
    show(
      this.svg,
      axisTicks.map((mark) =>
        svgElement("path", { class: "grid", d: `M${LEFT},${y(mark)}H${this.#x(end)}` }),
      ),
      axisTicks.map((mark) => text(LEFT - 6, y(mark) + 4, this.format(mark))),
      [4, 2, 0].map((ago) => text(this.#x(end - ago * 60_000), HEIGHT - 3, ago ? `−${ago} min` : "now")),
      lines.map((line, index) => svgElement("path", { class: `line-${index}`, d: line.map(step).join("") })),
      this.#selectedOffset > 0 &&
        svgElement("path", { class: "grid", d: `M${this.#x(selected)},${TOP}V${y(0)}` }),
    );
    const readings = Object.entries(series).map(
      ([name, line]) => `${name} ${this.format(line.at(-1 - this.#selectedOffset)?.[1])}`,
    );
    const time = this.#selectedOffset ? `${Math.round((end - selected) / 1_000)} s ago` : "now";
    setText(this.timeLabel, this.#points.length ? time : "waiting for data");
    show(
      this.legend,
      readings.map((label, index) => h("span", { class: `key line-${index}` }, label)),
    );
    this.svg.setAttribute("aria-label", `${this.title}, ${time}: ${readings.join(", ")}`);
  }
}
