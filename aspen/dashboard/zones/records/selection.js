// The selected rows of the record table, and their checkboxes.

import { input } from "../../form.js";

export class Selection {
  /** The selected rows, in the order of the table. */
  rows = [];
  #ids = new Set();
  /** The rows that the table shows. */
  #visible = [];
  /** The row that was toggled last, where a range starts. */
  #anchorId = null;

  constructor(onChange) {
    this.onChange = onChange;
    this.allCheckbox = input({ type: "checkbox", "aria-label": "Select all matching records" });
    this.allCheckbox.addEventListener("change", () => this.#setAll(this.allCheckbox.checked));
  }

  /** Create the checkbox of a row. The table calls `toggle` when it is clicked. */
  checkbox(label) {
    return input({ type: "checkbox", class: "pick", tabindex: -1, "aria-label": `Select ${label}` });
  }

  /** Make the checkbox of a rendered row show its state. */
  sync(row) {
    const checkbox = row.element.querySelector(".pick");
    if (checkbox) checkbox.checked = this.#ids.has(row.selectionId);
  }

  /** Toggle a row. With `isRange`, all rows from the previous one to this one get the same state. */
  toggle(row, isRange) {
    const isSelected = !this.#ids.has(row.selectionId);
    const ends = [this.#anchorId, row.selectionId].map((id) =>
      this.#visible.findIndex(({ selectionId }) => selectionId === id),
    );
    const hasRange = isRange && Math.min(...ends) >= 0;
    const rows = hasRange ? this.#visible.slice(Math.min(...ends), Math.max(...ends) + 1) : [row];
    for (const { selectionId } of rows) this.#ids[isSelected ? "add" : "delete"](selectionId);
    this.#anchorId = row.selectionId;
    this.onChange();
  }

  clear() {
    this.#ids.clear();
  }

  /** Deselect the rows that are no longer shown, so that an action never affects a hidden record. */
  restrictTo(visible) {
    this.#visible = visible;
    this.rows = this.#ids.size ? visible.filter(({ selectionId }) => this.#ids.has(selectionId)) : [];
    if (this.rows.length !== this.#ids.size) this.#ids = new Set(this.rows.map((row) => row.selectionId));
    const isAll = this.rows.length > 0 && this.rows.length === visible.length;
    this.allCheckbox.checked = isAll;
    this.allCheckbox.indeterminate = this.rows.length > 0 && !isAll;
  }

  #setAll(isSelected) {
    this.#ids = new Set(isSelected ? this.#visible.map(({ selectionId }) => selectionId) : []);
    this.onChange();
  }
}
