// The overview, on which the dashboard opens: what needs attention, the queries, and recent changes.

import * as audit from "../audit/audit.js";
import { keepCurrent } from "../current.js";
import { h, heading, loadingState, note, show, update } from "../dom.js";
import { withQuery } from "../filters.js";
import { stripDot, visibleText } from "../format.js";
import { live, metricValue } from "../live.js";
import { LOOKUP_PAGE, mayLookUp } from "../queries/lookup.js";
import { mayReadQueries } from "../queries/selection.js";
import { summaryPanel, windowLinks } from "../queries/summary.js";
import { mayWrite, readableResources } from "../rights.js";
import { formatRelativeTime } from "../zones/wording.js";
import { attentionList } from "./attention.js";

export const title = "Overview";
export const shortcut = "o";

const TOP_ROWS = 6;
const RECENT_CHANGES = 5;
const CHANGES_REFRESH_MS = 15_000;

/** @param {Record<"by" | "zone" | "topic" | "name" | "summary", string> & {at_ms: number}} entry */
function changeItem(entry) {
  const zone = stripDot(entry.zone);
  const place = zone !== "" && [" in ", h("a", { href: withQuery("#/audit", { zone }) }, visibleText(zone))];
  const origin = `${visibleText(entry.by)}, ${formatRelativeTime(entry.at_ms)}`;
  return h("li", null, h("p", null, audit.entryTitle(entry), place), h("p", { class: "quiet" }, origin));
}

/** @param {AbortSignal} signal */
function recentChanges(signal) {
  const list = h("div", null, loadingState());
  keepCurrent(list, {
    what: "the changes",
    read: () => audit.readPage(new URLSearchParams(), null, signal, RECENT_CHANGES),
    draw: ({ entries }) =>
      update(
        list,
        entries.length
          ? h("ol", { "aria-label": "Recent changes" }, entries.map(changeItem))
          : note("No recent changes."),
      ),
    signal,
    intervalMs: CHANGES_REFRESH_MS,
  });
  const head = h("header", null, h("h2", null, "Recent changes"), h("a", { href: "#/audit" }, "All changes"));
  return h("section", { class: "card recent" }, head, list);
}

/**
 * @param {HTMLElement} root
 * @param {{signal: AbortSignal, query: URLSearchParams}} context
 */
export function mount(root, context) {
  const needsZone = mayWrite("zone", "*") && metricValue(live.metrics, "aspen_zones") === 0;
  const buttons = [
    needsZone && h("a", { class: "button primary", href: "#/zones/new" }, "Create a zone"),
    mayLookUp() && h("a", { class: "button wide-only", href: LOOKUP_PAGE }, "Look up a name"),
    mayReadQueries() && windowLinks("#/overview", context.query),
  ];
  const queries = mayReadQueries()
    ? summaryPanel(context, [["names", "clients", "errors"]], TOP_ROWS)
    : readableResources("zone").length > 0 && note("To see queries here, you need the permission “queries”.");
  show(
    root,
    heading(title, null, buttons),
    attentionList(context.signal),
    queries,
    audit.mayOpen() && recentChanges(context.signal),
  );
}
