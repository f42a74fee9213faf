// The Top lists tab, which shows all statistics of a window.

import { show } from "../dom.js";
import { Filters } from "../filters.js";
import { selectionControls, TOP_PAGE } from "./selection.js";
import { summaryPanel, windowLinks } from "./summary.js";

const MAX_ROWS = 20;
/** @type {import("./summary.js").ListName[][]} */
const GROUPS = [
  ["names", "clients"],
  ["errors", "nonexistent"],
  ["zones", "views", "types", "rcodes"],
];

/**
 * @param {HTMLElement} root
 * @param {import("./page.js").Context} context
 */
export function mount(root, context) {
  const filters = new Filters(TOP_PAGE, context);
  show(context.buttons, windowLinks(TOP_PAGE, context.query));
  show(root, filters.form(selectionControls(filters)), summaryPanel(context, GROUPS, MAX_ROWS));
}
