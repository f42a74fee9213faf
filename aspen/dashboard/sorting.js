// Column headers that sort a table, and the order that they sort in.

import { announce, h } from "./dom.js";

/** Compare two numbers, or two strings by their code units. */
export const compareKeys = (a, b) => Number(a > b) - Number(a < b);

/** Return a key that sorts `host-2` before `host-10`. */
export const naturalKey = (text) => text.toLowerCase().replace(/\d+/g, (digits) => digits.padStart(10, "0"));

/** The sort order of a table. `keys` maps the title of each sortable column to an item's sort key. */
export class SortOrder {
  isDescending = false;

  /** The first column in `keys` is the initial order. It also breaks ties, so its keys should be unique. */
  constructor(keys, onChange) {
    this.keys = keys;
    this.onChange = onChange;
    [this.column] = Object.keys(keys);
  }

  /** Return a sorted copy of `items`. Each key is computed only once. */
  sorted(items) {
    const entries = items.map(this.#entryMaker());
    return entries.sort((a, b) => this.#compare(a, b)).map(({ item }) => item);
  }

  /** Merge `additions`, in any order, into `items`, which are sorted. This is fast if there are few. */
  merged(items, additions) {
    const toEntry = this.#entryMaker();
    const result = [];
    let copied = 0;
    for (const addition of this.sorted(additions)) {
      const entry = toEntry(addition);
      let low = copied;
      let high = items.length;
      while (low < high) {
        const middle = Math.floor((low + high) / 2);
        if (this.#compare(toEntry(items[middle]), entry) <= 0) low = middle + 1;
        else high = middle;
      }
      while (copied < low) result.push(items[copied++]);
      result.push(addition);
    }
    return result.concat(items.slice(copied));
  }

  /** Turn the headers of the sortable columns in `table` into buttons. */
  attach(table) {
    const headers = [...table.tHead.rows[0].cells].filter((cell) => cell.textContent in this.keys);
    const mark = () => {
      for (const header of headers)
        header.ariaSort = header.textContent === this.column ? this.#direction : null;
    };
    for (const header of headers) {
      const title = header.textContent;
      const onclick = () => {
        this.isDescending = title === this.column && !this.isDescending;
        this.column = title;
        mark();
        this.onChange();
        announce(`Sorted by ${title}, ${this.#direction}.`);
      };
      header.replaceChildren(h("button", { class: "sort", "data-key": `sort ${title}`, onclick }, title));
    }
    table.classList.add("sortable");
    mark();
  }

  get #direction() {
    return this.isDescending ? "descending" : "ascending";
  }

  #entryMaker() {
    const key = this.keys[this.column];
    const [tieBreaker] = Object.values(this.keys);
    return (item) => ({ item, key: key(item), tie: tieBreaker(item) });
  }

  #compare(a, b) {
    const order = compareKeys(a.key, b.key);
    return (this.isDescending ? -order : order) || compareKeys(a.tie, b.tie);
  }
}
