// A virtualized table that acts as a single tab stop.
//
// Of a large table, only a window of rows around the viewport is in the document. Padding stands in for the
// others, assuming that they have the typical height. Rows do differ in height, so the window is positioned
// by measuring its rows, and the page is scrolled to cancel out any shift when the window moves.

import { table } from "../../dom.js";

const MARGIN_ROWS = 6; // The window extends this far beyond each end of the viewport.
const ASSUMED_ROW_PX = 30; // Until a row has been measured.
const KEY_STEPS = { ArrowUp: -1, ArrowDown: 1, PageUp: -15, PageDown: 15, Home: -Infinity, End: Infinity };

const focusTarget = (row) => row.querySelector("button[tabindex]") ?? row;
const clamp = (number, max) => Math.max(0, Math.min(number, max));
/** Shift alone starts a range selection with the mouse, and the other modifiers belong to shortcuts. */
const actsOnRow = ({ key, ctrlKey, metaKey, altKey }) => key !== "Shift" && !ctrlKey && !metaKey && !altKey;

/** Set the children of `parent` without moving existing ones, which would lose the focus. */
function syncChildren(parent, children) {
  const wanted = new Set(children);
  for (const child of [...parent.children]) if (!wanted.has(child)) child.remove();
  let next = parent.firstChild;
  for (const child of children) {
    if (child === next) next = next.nextSibling;
    else parent.insertBefore(child, next);
  }
}

/**
 * Each item has an `id`. `renderRow(item)` is called once, and returns a row that has a tabindex of -1,
 * either itself or on a button. `refreshRow(item)` is called on each redraw of a rendered row.
 */
export class Grid {
  items = [];
  /** The ID of the item that has the tab stop. */
  current = null;
  #currentIndex = -1;
  #tabStop = null;
  #isWindowed = false;
  /** The index of the first item in the window. */
  #start = 0;
  #windowRows = [];
  #rowPx = null;
  /** The distance from the top of the viewport to the first row, which is negative if that is above it. */
  #bodyTop = 0;
  #frame = 0;

  constructor(caption, columns, { renderRow, refreshRow, signal }) {
    this.renderRow = renderRow;
    this.refreshRow = refreshRow;
    this.element = table(caption, columns, [], { class: "records" });
    this.table = this.element.querySelector("table");
    [this.body] = this.table.tBodies;
    const onResize = () => {
      this.#rowPx = null;
      this.#followViewport();
    };
    window.addEventListener("scroll", () => this.#followViewport(), { signal });
    window.addEventListener("resize", onResize, { signal });
    // A key must never act on a row that is out of sight. Tab brings the focus here only after its keydown.
    this.body.addEventListener("keydown", (event) => actsOnRow(event) && this.revealCurrent());
    this.body.addEventListener("keyup", ({ key }) => key === "Tab" && this.revealCurrent());
    this.body.addEventListener("beforeinput", () => this.revealCurrent());
    this.table.addEventListener("focusin", (event) => {
      const index = this.items.indexOf(this.itemAt(event));
      if (index >= 0) this.#setCurrent(index);
    });
    this.table.addEventListener("keydown", (event) => {
      const index = KEY_STEPS[event.key] ? this.items.indexOf(this.itemAt(event)) : -1;
      if (index < 0) return;
      event.preventDefault();
      this.focus(this.items[clamp(index + KEY_STEPS[event.key], this.items.length - 1)].id);
    });
  }

  /** Return the item that an event targets. Items that supply their own element are not found. */
  itemAt({ target }) {
    return target.closest("tr")?.item;
  }

  /** Show the items. Unless `isWindowed`, all of them are rendered, so that find-in-page works. */
  show(items, isWindowed) {
    const focused = document.activeElement;
    const hadFocus = this.body.contains(focused);
    // If the current item has been removed, the item now at its index takes over.
    const previousIndex = this.#indexOf(this.current);
    this.items = items;
    this.#isWindowed = isWindowed;
    this.table.setAttribute("aria-rowcount", items.length + 1);
    this.table.classList.toggle("windowed", isWindowed);
    const index = this.#indexOf(this.current);
    this.#setCurrent(index >= 0 ? index : clamp(previousIndex, items.length - 1));
    if (hadFocus && document.activeElement !== focused)
      (focused.isConnected ? focused : this.#tabStop)?.focus({ preventScroll: true });
    cancelAnimationFrame(this.#frame);
    this.#frame = requestAnimationFrame(() => this.#followViewport());
  }

  /** Focus the item with this ID, or else the current item. Returns false if the table is empty. */
  focus(id = this.current) {
    const index = this.#indexOf(id);
    if (index < 0) return false;
    if (!this.#isInWindow(index)) this.#start = index - MARGIN_ROWS;
    this.#setCurrent(index);
    this.#tabStop?.focus({ preventScroll: true });
    this.#tabStop?.scrollIntoView({ block: "nearest" });
    return true;
  }

  /** Bring the current row back if the user has scrolled far away from it. */
  revealCurrent() {
    if (this.#currentIndex < 0 || this.#isInWindow(this.#currentIndex)) return;
    this.#start = this.#currentIndex - MARGIN_ROWS;
    this.#render();
    this.items[this.#currentIndex].element.scrollIntoView({ block: "center" });
  }

  /** The number of rows in the window. */
  get #size() {
    if (!this.#isWindowed) return this.items.length;
    const rowPx = this.#rowPx ?? ASSUMED_ROW_PX;
    const rowsAboveViewport = Math.min(-this.#bodyTop / rowPx, MARGIN_ROWS); // This may be negative.
    const needed = Math.ceil(innerHeight / rowPx + rowsAboveViewport) + MARGIN_ROWS;
    return Math.min(Math.max(needed, 2 * MARGIN_ROWS), this.items.length);
  }

  #isInWindow(index) {
    return index >= this.#start && index < this.#start + this.#size;
  }

  #indexOf(id) {
    if (id === null) return -1;
    const likely = this.items[this.#currentIndex];
    return likely && likely.id === id ? this.#currentIndex : this.items.findIndex((item) => item.id === id);
  }

  #setCurrent(index) {
    const item = this.items[index];
    this.#currentIndex = item ? index : -1;
    this.#render();
    if (!item) return;
    this.current = item.id;
    const tabStop = item.element.item ? focusTarget(item.element) : null;
    if (tabStop === this.#tabStop) return;
    if (this.#tabStop) this.#tabStop.tabIndex = -1;
    if (tabStop) tabStop.tabIndex = 0;
    this.#tabStop = tabStop;
  }

  #render() {
    const size = this.#size;
    const start = (this.#start = clamp(this.#start, this.items.length - size));
    this.#windowRows = Array.from({ length: size }, (_, offset) => this.#row(start + offset));
    // The current row stays next to the window, out of sight, so that it keeps the focus.
    const current = this.#currentIndex;
    const before = current >= 0 && current < start ? [this.#row(current)] : [];
    const after = current >= start + size ? [this.#row(current)] : [];
    const rows = [...before, ...this.#windowRows, ...after];
    syncChildren(this.body, rows);
    const rowsAbove = start - before.length;
    const rowsBelow = this.items.length - rows.length - rowsAbove;
    const rowPx = this.#rowPx ?? ASSUMED_ROW_PX;
    this.body.style.paddingBlock = `${rowsAbove * rowPx}px ${rowsBelow * rowPx}px`;
  }

  #row(index) {
    const item = this.items[index];
    item.element ??= Object.assign(this.renderRow(item), { item });
    const rowIndex = String(index + 2); // It counts from 1, and includes the header.
    if (item.element.ariaRowIndex !== rowIndex) item.element.ariaRowIndex = rowIndex;
    this.refreshRow(item);
    return item.element;
  }

  /** Move the window so that it surrounds the viewport. */
  #followViewport() {
    if (!this.#isWindowed || !this.items.length || !this.table.checkVisibility()) return;
    const rows = this.#windowRows;
    const boxes = rows.map((row) => row.getBoundingClientRect());
    const isMeasured = this.#rowPx !== null;
    this.#bodyTop = this.body.getBoundingClientRect().top;
    this.#rowPx ??= boxes.map(({ height }) => height).sort((a, b) => a - b)[Math.floor(boxes.length / 2)];
    const offset = this.#offsetOfViewport(boxes);
    const start = clamp(this.#start + offset - MARGIN_ROWS, this.items.length - this.#size);
    const isAtEnd = start === 0 || start === this.items.length - this.#size;
    const isCloseEnough =
      start === this.#start || (!isAtEnd && Math.abs(start - this.#start) < MARGIN_ROWS / 2);
    if (isMeasured && isCloseEnough && rows.length === this.#size) return;
    this.#start = start;
    this.#render();
    const anchor = rows.findIndex((row, index) => index >= offset && this.#windowRows.includes(row));
    const shift = anchor >= 0 ? rows[anchor].getBoundingClientRect().top - boxes[anchor].top : 0;
    if (Math.abs(shift) >= 1) window.scrollBy(0, shift);
  }

  /** Return the position of the first visible row relative to the window, whose rows have these boxes. */
  #offsetOfViewport(boxes) {
    if (boxes[0].top > 0) return -Math.ceil(boxes[0].top / this.#rowPx);
    const offset = boxes.findIndex(({ bottom }) => bottom > 0);
    return offset >= 0 ? offset : boxes.length + Math.floor(-boxes.at(-1).bottom / this.#rowPx);
  }
}
