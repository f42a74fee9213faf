// The statistics of one window, as the overview and the Queries page show them: totals, chart and top lists.

import { json } from "../api.js";
import { keepCurrent } from "../current.js";
import { aside, detailList, h, loadingState, note, svgElement, table, update } from "../dom.js";
import { withQuery } from "../filters.js";
import { formatCompact, formatCount, pluralize, stripDot, visibleText } from "../format.js";
import { mayRead } from "../rights.js";
import { formatRelativeTime } from "../zones/wording.js";
import { QueryChart } from "./chart.js";
import { mayLookUp, nameLink } from "./lookup.js";
import {
  countReporting,
  LIVE_PAGE,
  missingMembers,
  rememberClient,
  selectionOf,
  TOP_PAGE,
} from "./selection.js";

/** @typedef {"key" | "rcode" | "example_client" | "usual_type" | "client_name"} TextField */
/** @typedef {Record<TextField, string> & {count: number}} Row */
/** @typedef {keyof typeof LISTS} ListName */
/**
 * @typedef {object} Totals
 * @property {number} since_s
 * @property {number} step_s
 * @property {number} total
 * @property {boolean} is_estimate
 * @property {number} exact_per_s
 * @property {{start_s: number, rcodes: Record<string, number>}[]} series
 * @property {import("./selection.js").Member[]} members
 */
/** @typedef {Totals & Record<ListName, {rows: Row[], is_estimate: boolean}>} Summary */

/** @type {Record<string, {label: string, refreshMs: number}>} */
const WINDOWS = {
  "5m": { label: "5 minutes", refreshMs: 4_000 },
  "1h": { label: "Hour", refreshMs: 15_000 },
  "24h": { label: "Day", refreshMs: 60_000 },
};
const DEFAULT_WINDOW = "5m";
/** For each list: its title, the title of its keys, the filter that a key sets, and what an empty key means. */
const LISTS = {
  names: ["Top names", "Name", "name", "no name"],
  clients: ["Top clients", "Client", "client", "unknown"],
  errors: ["Failing names", "Name", "name", "no name"],
  nonexistent: ["Names that don’t exist", "Name", "name", "no name"],
  zones: ["Zones", "Zone", "zone", "in no zone"],
  views: ["Views", "View", "view", "in no view"],
  types: ["Types", "Type", "type", "unknown"],
  rcodes: ["Response codes", "Code", "rcode", "unknown"],
};
const PERCENT = new Intl.NumberFormat("en", { style: "percent", maximumFractionDigits: 1 });

/** @param {URLSearchParams} query */
const windowOf = (query) => query.get("window") || DEFAULT_WINDOW;

/**
 * @param {string} page
 * @param {URLSearchParams} query
 */
export function windowLinks(page, query) {
  const links = Object.entries(WINDOWS).map(([window, { label }]) => {
    const href = withQuery(page, { ...selectionOf(query), window });
    return h("a", { href, "aria-current": window === windowOf(query) && "true" }, label);
  });
  return h("nav", { class: "windows", "aria-label": "Time window" }, links);
}

/** @param {Summary} summary */
function totals({ total, series, since_s: sinceS, step_s: stepS, is_estimate: isEstimate }) {
  const mark = isEstimate ? "≈" : "";
  const answered = series.reduce(
    (count, { rcodes }) => count + (rcodes.NOERROR ?? 0) + (rcodes.NXDOMAIN ?? 0),
    0,
  );
  // The last step is in progress. The browser's clock, which may be wrong, only says how far.
  const lastS = series.at(-1)?.start_s ?? sinceS;
  const nowS = Math.min(Math.max(Date.now() / 1_000, lastS), lastS + stepS);
  const figures = [
    ["Queries", mark + formatCount(total)],
    ["Per second", mark + formatCompact(total / Math.max(1, nowS - sinceS))],
    ["Failing", total ? mark + PERCENT.format(Math.max(0, 1 - answered / total)) : "–"],
  ];
  return detailList(figures, "totals");
}

/**
 * A name leads to its explanation, a zone or view to its own lists, and any other key to its live queries.
 * @param {string} filter
 * @param {Row} row
 * @param {URLSearchParams} query
 */
function keyLink(filter, { key, rcode, example_client: client, usual_type: type }, query) {
  if (filter === "name") return nameLink(key, { client, type, rcode, assumed: "example" });
  const selection = selectionOf(query);
  const href =
    filter in selection
      ? withQuery(TOP_PAGE, { ...selection, [filter]: key, window: query.get("window") })
      : withQuery(LIVE_PAGE, { ...selection, [filter]: key });
  return h("a", { href }, visibleText(stripDot(key)));
}

/** @param {number} fraction */
function shareBar(fraction) {
  const bar = svgElement("rect", { width: `${100 * fraction}%`, height: "100%", rx: 3 });
  return svgElement("svg", { class: "share", "aria-hidden": "true" }, bar);
}

/**
 * @param {ListName} name
 * @param {Summary} summary
 * @param {URLSearchParams} query
 */
function topList(name, summary, query) {
  const [title, keyTitle, filter, emptyKey] = LISTS[name];
  const { rows, is_estimate: isEstimate } = summary[name];
  const cells = rows.map((row) => {
    const { key, count, rcode, client_name: clientName } = row;
    const detail = name === "errors" ? rcode : visibleText(stripDot(clientName));
    const label = key ? keyLink(filter, row, query) : h("i", { class: "quiet" }, emptyKey);
    return [
      [shareBar(count / rows[0].count), h("span", null, label, detail !== "" && aside(detail))],
      (isEstimate ? "≈" : "") + formatCount(count),
    ];
  });
  return h(
    "section",
    { class: `card ranking ranking-${name}` },
    h("h2", null, title, isEstimate && aside("estimated")),
    rows.length ? table(title, [[keyTitle], ["Queries", "count"]], cells) : note("None in this window."),
  );
}

/**
 * @param {Summary} summary
 * @param {ListName[]} lists
 */
function coverageNote(summary, lists) {
  const scope = mayRead("zone", "*") ? "Queries" : "Queries for the zones that you may read,";
  const members = pluralize(countReporting(summary.members), "member");
  const hasEstimates = summary.is_estimate || lists.some((name) => summary[name].is_estimate);
  const rate = `${formatCount(summary.exact_per_s)} queries per second`;
  return note(
    `${scope} on ${members} since ${formatRelativeTime(summary.since_s * 1_000)}.`,
    summary.total > 0 && mayLookUp() && " Click a name to explain its answer, or a client to watch it.",
    hasEstimates && ` ≈ marks an estimate: a node had over ${rate}, or too many different entries to list.`,
  );
}

/**
 * Return an element that keeps itself up to date. Each group of lists is laid out as one row of cards.
 * @param {{signal: AbortSignal, query: URLSearchParams}} context
 * @param {ListName[][]} groups
 * @param {number} limit The number of rows in each list.
 */
export function summaryPanel({ signal, query }, groups, limit) {
  const window = windowOf(query);
  const route = withQuery("/v1/queries/top", { ...selectionOf(query), window, limit });
  const chart = new QueryChart();
  const notices = h("div", { class: "query-notices" }, loadingState());
  const figures = h("div");
  const lists = h("div");
  const results = h(
    "div",
    { hidden: true },
    h("div", { class: "card traffic" }, figures, chart.element),
    lists,
  );

  /** @param {Summary} summary */
  const draw = (summary) => {
    update(notices, missingMembers(summary.members));
    results.hidden = !countReporting(summary.members);
    if (results.hidden) return;
    for (const row of summary.clients.rows) rememberClient(row.client_name, row.key);
    update(figures, totals(summary));
    chart.showSummary(summary);
    const cards = groups.map((group) => group.map((name) => topList(name, summary, query)));
    update(
      lists,
      cards.map((group) => h("div", { class: `cards cards-${group.length}` }, group)),
      coverageNote(summary, groups.flat()),
    );
  };
  const { refreshMs } = WINDOWS[window] ?? WINDOWS[DEFAULT_WINDOW]; // The node rejects an unknown window.
  const read = () => json(route, { signal });
  keepCurrent(notices, { what: "the queries", read, draw, signal, intervalMs: refreshMs });
  return h("div", null, notices, results);
}
