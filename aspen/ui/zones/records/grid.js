// A virtualized table that acts as a single tab stop. Rows are rendered in blocks as they approach the
// viewport, and records.css lets the browser skip the layout of distant blocks.

import { h, table } from "../../dom.js";

const BLOCK_ROWS = 50; // Must match records.css.
const MAX_EAGER_BLOCKS = 6; // A small table is rendered completely, so that find-in-page works.
const KEY_STEPS = { ArrowUp: -1, ArrowDown: 1, PageUp: -15, PageDown: 15, Home: -Infinity, End: Infinity };

const focusTarget = (row) => row.querySelector("button[tabindex]") ?? row;

/** Set the children of `parent` without moving existing ones, which would lose the focus. */
function syncChildren(parent, children) {
  for (const child of [...parent.children]) if (!children.includes(child)) child.remove();
  children.forEach(
    (child, index) => parent.children[index] === child || parent.insertBefore(child, parent.children[index]),
  );
}

/**
 * Each item has an `id`. `renderRow(item)` is called once, and returns a row that has a tabindex of -1, either
 * itself or on a button. `refreshRow(item)` is called on each redraw of a rendered row.
 */
export class Grid {
  items = [];
  /** The ID of the item that has the tab stop. */
  current = null;
  #blocks = [];
  #nearViewport = new Set();
  #tabStop = null;

  constructor(caption, columns, { renderRow, refreshRow, signal }) {
    this.renderRow = renderRow;
    this.refreshRow = refreshRow;
    this.element = table(caption, columns, [], { class: "records" });
    this.table = this.element.querySelector("table");
    this.table.tBodies[0].remove();
    const onIntersection = ({ target, isIntersecting }) => {
      this.#nearViewport[isIntersecting ? "add" : "delete"](target);
      if (isIntersecting) this.#renderBlock(this.#blocks.indexOf(target));
    };
    this.observer = new IntersectionObserver((entries) => entries.forEach(onIntersection), {
      rootMargin: "150% 0px",
    });
    signal.addEventListener("abort", () => this.observer.disconnect());
    this.table.addEventListener("focusin", (event) => this.#setCurrent(this.itemAt(event)));
    this.table.addEventListener("keydown", (event) => {
      const index = this.items.indexOf(this.itemAt(event));
      if (index < 0 || !KEY_STEPS[event.key]) return;
      event.preventDefault();
      this.focus(this.items[Math.max(0, Math.min(index + KEY_STEPS[event.key], this.items.length - 1))].id);
    });
  }

  /** Return the item that an event targets. Items that supply their own element are not found. */
  itemAt({ target }) {
    return target.closest("tr")?.item;
  }

  show(items) {
    const focused = document.activeElement;
    const blocks = this.#blocks;
    const hadFocus = this.table.contains(focused);
    const count = Math.ceil(items.length / BLOCK_ROWS);
    // If the current item is removed, the item now at this index takes over.
    const previousIndex = this.#currentIndex();
    this.items = items;
    this.table.setAttribute("aria-rowcount", items.length + 1);
    for (const block of blocks.splice(count)) {
      this.observer.unobserve(block);
      this.#nearViewport.delete(block);
      block.remove();
    }
    while (blocks.length < count) {
      blocks.push(this.table.appendChild(h("tbody")));
      this.observer.observe(blocks.at(-1));
    }
    blocks.forEach((block, index) => {
      const shouldRender =
        count <= MAX_EAGER_BLOCKS || index === 0 || index === count - 1 || this.#nearViewport.has(block);
      if (shouldRender) this.#renderBlock(index);
      else if (block.firstChild) block.replaceChildren();
    });
    this.#setCurrent(items[this.#currentIndex()] ?? items[Math.max(previousIndex, 0)] ?? items.at(-1));
    if (hadFocus && document.activeElement !== focused)
      (focused.isConnected ? focused : this.#tabStop)?.focus({ preventScroll: true });
  }

  /** Focus the item with this ID, or else the current item. Returns false if the table is empty. */
  focus(id) {
    this.#setCurrent(this.items.find((item) => item.id === id));
    this.#tabStop?.focus({ preventScroll: true });
    this.#tabStop?.scrollIntoView({ block: "nearest" });
    return this.items.length > 0;
  }

  #currentIndex() {
    return this.current === null ? -1 : this.items.findIndex(({ id }) => id === this.current);
  }

  #setCurrent(item) {
    if (!item) return;
    this.#renderBlock(Math.floor(this.items.indexOf(item) / BLOCK_ROWS));
    this.current = item.id;
    if (this.#tabStop) this.#tabStop.tabIndex = -1;
    this.#tabStop = item.element.item ? focusTarget(item.element) : null;
    if (this.#tabStop) this.#tabStop.tabIndex = 0;
  }

  #renderBlock(blockIndex) {
    if (blockIndex < 0) return;
    const rows = this.items
      .slice(blockIndex * BLOCK_ROWS, (blockIndex + 1) * BLOCK_ROWS)
      .map((item, index) => {
        item.element ??= Object.assign(this.renderRow(item), { item });
        item.element.setAttribute("aria-rowindex", blockIndex * BLOCK_ROWS + index + 2);
        this.refreshRow(item);
        return item.element;
      });
    syncChildren(this.#blocks[blockIndex], rows);
  }
}
