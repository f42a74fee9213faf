// A live table of recent changes, newest first. A stream can deliver thousands of changes per second, so they
// are batched and only the last `maxRows` are rendered.

import { h, rovingFocus, row, setText, show, table } from "../dom.js";

const DRAW_DELAY_MS = 100;

export class Feed {
  /** `cells(change)` returns the cells of a row. `placeholder` is shown until the first change arrives. */
  constructor(caption, columns, maxRows, cells, placeholder) {
    Object.assign(this, { columns, maxRows, cells, pending: [] });
    this.state = h("span", { class: "aside" }, "connecting…");
    this.container = h("div", null, placeholder);
    this.element = h("section", null, h("h2", null, caption, " ", this.state), this.container);
    this.grid = table(caption, columns, []);
    this.body = this.grid.querySelector("tbody");
    this.refresh = rovingFocus(this.grid, "a");
  }

  add(changes) {
    this.pending = this.pending.concat(changes).slice(-this.maxRows);
    this.timer ??= setTimeout(() => this.#draw(), DRAW_DELAY_MS);
  }

  #draw() {
    this.timer = undefined;
    this.body.prepend(...this.pending.reverse().map((change) => row(this.columns, this.cells(change))));
    while (this.body.children.length > this.maxRows) this.body.lastElementChild.remove();
    this.pending = [];
    if (!this.grid.isConnected) show(this.container, this.grid);
    this.refresh();
  }

  /** Show the connection state reported by `watch`. */
  setConnectionState(state, error) {
    const problem =
      error?.code === "compacted"
        ? "some changes were missed"
        : `disconnected: ${error?.summary ?? "interrupted"}`;
    const labels = {
      live: "live",
      paused: "paused",
      connecting: "connecting…",
      stalled: `waiting: ${error?.summary}`,
    };
    setText(this.state, labels[state] ?? problem);
    this.state.className = state === "live" ? "aside badge well" : "aside";
  }
}
