// A plot of the last five minutes, with a line for each series. The pointer or the arrow keys choose a moment to read.

import { h, s, setText, show } from "../dom.js";
import { SPAN_MS } from "../live.js";

const [HEIGHT, TOP, BOTTOM, LEFT, RIGHT] = [132, 10, 18, 52, 8];

/** Round steps for an axis from 0 to `most`. */
function ticks(most) {
  const power = 10 ** Math.floor(Math.log10(most / 3));
  const step = power * [1, 2, 5, 10].find((factor) => factor * power >= most / 3);
  return Array.from({ length: Math.ceil(most / step) + 1 }, (_, at) => at * step);
}

export class Plot {
  #series = {};
  #back = 0; // samples between the chosen one and the newest

  /** `format` makes text of a value; the axis reaches at least `floor`. */
  constructor(title, format, floor) {
    Object.assign(this, {
      title,
      format,
      floor,
      legend: h("p", { class: "note" }),
      when: h("span", { class: "aside" }),
    });
    this.svg = s("svg", { class: "plot", role: "img", tabindex: "0", height: HEIGHT, "aria-label": title });
    this.element = h("figure", null, h("figcaption", null, title, " ", this.when), this.svg, this.legend);
    const choose = (back) => ((this.#back = back), this.draw());
    this.svg.onpointermove = ({ offsetX }) =>
      choose(this.#points.filter(([when]) => this.#x(when) > offsetX).length);
    this.svg.onpointerleave = this.svg.onblur = () => choose(0);
    this.svg.onkeydown = ({ key }) => choose(this.#back + ({ ArrowLeft: 1, ArrowRight: -1 }[key] ?? 0));
    new ResizeObserver(() => this.draw()).observe(this.svg);
  }

  get #points() {
    return Object.values(this.#series)[0] ?? [];
  }

  #x(when) {
    const age = (this.#points.at(-1)?.[0] ?? 0) - when;
    return LEFT + (this.svg.clientWidth - LEFT - RIGHT) * (1 - age / SPAN_MS);
  }

  /** `series`: the name of each line → its list of `[when, value]`. */
  draw(series = this.#series) {
    this.#series = series;
    this.#back = Math.max(0, Math.min(this.#back, this.#points.length - 1));
    const [end, chosen] = [-1, -1 - this.#back].map((at) => this.#points.at(at)?.[0] ?? 0);
    const lines = Object.values(series);
    const marks = ticks(Math.max(this.floor, ...lines.flat().map(([, one]) => one ?? 0)));
    const y = (one) => HEIGHT - BOTTOM - ((HEIGHT - BOTTOM - TOP) * one) / marks.at(-1);
    const text = (x, height, words) => s("text", { x, y: height, "text-anchor": "end" }, words);
    const step = ([when, one], at, line) =>
      one === undefined ? "" : `${line[at - 1]?.[1] === undefined ? "M" : "L"}${this.#x(when)},${y(one)}h0`;
    show(
      this.svg,
      marks.map((mark) => s("path", { class: "grid", d: `M${LEFT},${y(mark)}H${this.#x(end)}` })),
      marks.map((mark) => text(LEFT - 6, y(mark) + 4, this.format(mark))),
      [4, 2, 0].map((ago) => text(this.#x(end - ago * 60_000), HEIGHT - 3, ago ? `−${ago} min` : "now")),
      lines.map((line, at) => s("path", { class: `line-${at}`, d: line.map(step).join("") })),
      this.#back > 0 && s("path", { class: "grid", d: `M${this.#x(chosen)},${TOP}V${y(0)}` }),
    );
    const read = Object.entries(series).map(
      ([name, line]) => `${name} ${this.format(line.at(-1 - this.#back)?.[1])}`,
    );
    const when = this.#back ? `${Math.round((end - chosen) / 1_000)} s ago` : "now";
    setText(this.when, this.#points.length ? when : "the first figures come in a moment");
    show(
      this.legend,
      read.map((words, at) => h("span", { class: `key line-${at}` }, words)),
    );
    this.svg.setAttribute("aria-label", `${this.title}, ${when}: ${read.join(", ")}`);
  }
}
