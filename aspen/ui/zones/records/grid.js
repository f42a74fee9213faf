// A table of any length, which is one tab stop. Its rows come in blocks: a block gets its rows when it comes near the
// window, and records.css lets the browser skip those that are far from it.

import { h, table } from "../../dom.js";

const BLOCK = 50; // rows; records.css has the same number
const AT_ONCE = 6; // so many blocks are all filled, so that the browser's own search finds their rows
const STEPS = { ArrowUp: -1, ArrowDown: 1, PageUp: -15, PageDown: 15, Home: -Infinity, End: Infinity };

const stopOf = (row) => row.querySelector("[tabindex]") ?? row;

/** Give `parent` these children. Those that it has aren't moved, since they would lose the focus. */
function arrange(parent, children) {
  for (const child of [...parent.children]) if (!children.includes(child)) child.remove();
  children.forEach(
    (child, at) => parent.children[at] === child || parent.insertBefore(child, parent.children[at]),
  );
}

/** An item has an `id`, and gets an `element` from `make(item)`, in which one element has a tabindex of -1. */
export class Grid {
  items = [];
  /** The id of the item that has the tab stop. */
  current = null;
  #blocks = [];
  #near = new Set();
  #stop = null;

  constructor(caption, columns, make, signal) {
    this.make = make;
    this.element = table(caption, columns, [], { class: "records" });
    this.table = this.element.querySelector("table");
    this.table.tBodies[0].remove();
    const noticed = ({ target, isIntersecting }) => {
      this.#near[isIntersecting ? "add" : "delete"](target);
      if (isIntersecting) this.#fill(this.#blocks.indexOf(target));
    };
    this.observer = new IntersectionObserver((all) => all.forEach(noticed), { rootMargin: "150% 0px" });
    signal.addEventListener("abort", () => this.observer.disconnect());
    this.table.addEventListener("focusin", (event) => this.#mark(this.itemAt(event)));
    this.table.addEventListener("keydown", (event) => {
      const at = this.items.indexOf(this.itemAt(event));
      if (at < 0 || !STEPS[event.key]) return;
      event.preventDefault();
      this.focus(this.items[Math.max(0, Math.min(at + STEPS[event.key], this.items.length - 1))].id);
    });
  }

  /** The item that an event is about, unless that brought its own element. */
  itemAt({ target }) {
    return target.closest("tr")?.item;
  }

  show(items) {
    const [focused, blocks] = [document.activeElement, this.#blocks];
    const hadFocus = this.table.contains(focused);
    const count = Math.ceil(items.length / BLOCK);
    const place = this.items.findIndex(({ id }) => id === this.current); // for its successor, if it is gone
    this.items = items;
    this.table.setAttribute("aria-rowcount", items.length + 1);
    for (const block of blocks.splice(count))
      (this.observer.unobserve(block), this.#near.delete(block), block.remove());
    while (blocks.length < count) {
      blocks.push(this.table.appendChild(h("tbody")));
      this.observer.observe(blocks.at(-1));
    }
    blocks.forEach((block, at) => {
      const isWanted = count <= AT_ONCE || at === 0 || at === count - 1 || this.#near.has(block);
      if (isWanted) this.#fill(at);
      else if (block.firstChild) block.replaceChildren();
    });
    this.#mark(items.find(({ id }) => id === this.current) ?? items[Math.max(place, 0)] ?? items.at(-1));
    if (hadFocus && document.activeElement !== focused)
      (focused.isConnected ? focused : this.#stop)?.focus({ preventScroll: true });
  }

  /** Go to an item, or else to the one with the tab stop. Returns whether there is any. */
  focus(id) {
    this.#mark(this.items.find((item) => item.id === id));
    this.#stop?.focus({ preventScroll: true });
    this.#stop?.scrollIntoView({ block: "nearest" });
    return this.items.length > 0;
  }

  #mark(item) {
    if (!item) return;
    this.#fill(Math.floor(this.items.indexOf(item) / BLOCK));
    this.current = item.id;
    if (this.#stop) this.#stop.tabIndex = -1;
    this.#stop = item.element.item ? stopOf(item.element) : null;
    if (this.#stop) this.#stop.tabIndex = 0;
  }

  #fill(number) {
    if (number < 0) return;
    const rows = this.items.slice(number * BLOCK, (number + 1) * BLOCK).map((item, at) => {
      item.element ??= Object.assign(this.make(item), { item });
      item.element.setAttribute("aria-rowindex", number * BLOCK + at + 2);
      return item.element;
    });
    arrange(this.#blocks[number], rows);
  }
}
