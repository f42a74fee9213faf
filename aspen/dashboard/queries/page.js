// The Queries page. Each tab exports `mount(element, context)`, and may add buttons to `context.buttons`.

import { emptyState, h, heading, show, tabLinks } from "../dom.js";
import { withQuery } from "../filters.js";
import { identity } from "../rights.js";
import * as lookup from "./lookup.js";
import { LIVE_PAGE, mayReadQueries, selectionOf, TOP_PAGE } from "./selection.js";
import * as top from "./top.js";
import * as watch from "./watch.js";

/**
 * @typedef {object} Context
 * @property {AbortSignal} signal
 * @property {(hash: string) => void} go
 * @property {string} rest
 * @property {URLSearchParams} query
 * @property {HTMLElement} buttons
 */

export const title = "Queries";
export const shortcut = "q";

const TABS = [
  { text: "Top lists", page: TOP_PAGE, module: top, mayOpen: mayReadQueries },
  { text: "Live", page: LIVE_PAGE, module: watch, mayOpen: mayReadQueries },
  { text: "Lookup", page: lookup.LOOKUP_PAGE, module: lookup, mayOpen: lookup.mayLookUp },
];

export const mayOpen = () => TABS.some((tab) => tab.mayOpen());

/**
 * @param {HTMLElement} root
 * @param {Context} context
 */
export function mount(root, context) {
  const allowed = TABS.filter((tab) => tab.mayOpen());
  const current = TABS.find(({ page }) => page === `${TOP_PAGE}/${context.rest}`) ?? allowed[0];
  /** @param {(typeof TABS)[number]} tab */
  const href = ({ page, module }) => (module === lookup ? page : withQuery(page, selectionOf(context.query)));
  const links = allowed.map((tab) => [tab.text, href(tab)]);
  const head = heading(title);
  const element = h("div");
  show(root, head, tabLinks("Query sections", links, href(current)), element);
  if (!current.mayOpen())
    return show(element, emptyState(`The ${identity.principal} has no permission to view this page`));
  return current.module.mount(element, { ...context, buttons: head.querySelector(".buttons") });
}
