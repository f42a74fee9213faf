// The Live tab, which follows the queries of all members. A watch costs every member some work, so pausing
// ends it, and so does leaving the page.

import { watch } from "../api.js";
import { aside, badge, emptyState, errorState, h, note, setText, show, update } from "../dom.js";
import { Filters, withQuery } from "../filters.js";
import { formatCount, pluralize, stripDot, visibleText } from "../format.js";
import { Feed } from "../keys/feed.js";
import { identity } from "../rights.js";
import { formatClock, RCODES } from "./chart.js";
import { nameLink } from "./lookup.js";
import {
  clientAddress,
  countReporting,
  distinctName,
  LIVE_PAGE,
  missingMembers,
  rememberClient,
  selectionControls,
} from "./selection.js";

/**
 * @typedef {Record<"client" | "transport" | "name" | "type" | "rcode" | "source" | "zone" | "variant" | "view", string>
 *   & {time_ms: number, node_id: number, client_name: string, answers: string[], has_more_answers: boolean}} Query
 */
/**
 * @typedef {object} Batch
 * @property {Query[]} queries
 * @property {number} skipped
 * @property {boolean} is_estimate
 * @property {number} max_per_s
 * @property {import("./selection.js").Member[]} members
 */

const MAX_ROWS = 200;
const COLUMNS = [
  ["Name"],
  ["Type"],
  ["Answer", "wrap"],
  ["Source", "named"],
  ["Client", "minor"],
  ["Node", "minor"],
  ["Time", "minor"],
];
/** @type {Record<string, string>} */
const SOURCES = { packet: "pkarr packet", service: "service", kv: "key-value store", none: "no zone" };

/**
 * @typedef {object} Visit What one entry in the browser's history has shown.
 * @property {number} id
 * @property {string} viewer
 * @property {Query[]} rows
 * @property {{received: number, skipped: number, isEstimate: boolean, maxPerS: number}} counts
 * @property {boolean} isPaused
 */
/** @type {Visit | null} */
let lastVisit = null;

/** Return the last visit if the user has gone back to it, and otherwise begin a new one. */
function currentVisit() {
  const viewer = JSON.stringify(identity);
  if (lastVisit && lastVisit.id === history.state?.liveVisit && lastVisit.viewer === viewer) return lastVisit;
  const counts = { received: 0, skipped: 0, isEstimate: false, maxPerS: 0 };
  lastVisit = { id: Math.random(), viewer, rows: [], counts, isPaused: false };
  history.replaceState({ liveVisit: lastVisit.id }, "");
  return lastVisit;
}

/** @param {Visit["counts"]} counts */
function describeCounts({ received, skipped, isEstimate, maxPerS }) {
  const limits = `Each node sends up to ${maxPerS} per second, and the newest ${MAX_ROWS} stay here.`;
  return [
    `${pluralize(received, "query", "queries")} received, `,
    h("span", { class: skipped > 0 && "warn" }, `${isEstimate ? "≈" : ""}${formatCount(skipped)} skipped`),
    ". ",
    h("span", { class: !skipped && "wide-only" }, limits),
  ];
}

/** @param {Query} query */
function describeSource({ source, zone, variant }) {
  if (source !== "zone") return SOURCES[source] ?? source;
  return visibleText(variant ? `${zone}.${variant}` : stripDot(zone));
}

/** @param {Query} query */
function answerCell({ rcode, answers, has_more_answers: hasMore }) {
  const lines = [...answers, ...(hasMore ? ["…"] : [])];
  const records = lines.map((line) => h("p", { class: "mono record" }, visibleText(line)));
  if (rcode !== "NOERROR") return [badge(rcode === "SERVFAIL" ? "bad" : "warn", rcode), " ", records];
  return lines.length ? records : h("span", { class: "quiet" }, "no records");
}

/** @param {Query} query */
function clientCell({ client, client_name: name, transport, view }) {
  const details = [name && client, transport, view].filter(Boolean).join(", ");
  return [name ? visibleText(stripDot(name)) : client || "unknown", aside(details)];
}

/** @param {Query & {node: string}} query */
function cells(query) {
  return [
    query.name && nameLink(query.name, query),
    query.type,
    answerCell(query),
    describeSource(query),
    clientCell(query),
    query.node,
    formatClock(query.time_ms),
  ];
}

/**
 * @param {Filters} filters
 * @returns {[string, HTMLInputElement][]}
 */
function filterControls(filters) {
  const rcodes = [...RCODES, "FORMERR", "NOTIMP", "NOTAUTH"].map((rcode) => [rcode, rcode]);
  return [
    ["Name or *.domain", filters.text("name")],
    ["Client or network", filters.text("client")],
    ["Type", filters.text("type")],
    ["Response code", filters.choice("rcode", Object.fromEntries(rcodes))],
    ...selectionControls(filters),
  ];
}

/**
 * Return a button that unfolds the filters, which would fill the screen of a phone.
 * @param {HTMLElement} form
 * @param {number} activeCount
 */
function filterToggle(form, activeCount) {
  form.classList.add("folded");
  const onclick = () => toggle.setAttribute("aria-expanded", !form.classList.toggle("folded"));
  const label = activeCount ? `Filters (${activeCount})` : "Filters";
  const toggle = h("button", { class: "narrow-only", "aria-expanded": "false", onclick }, label);
  return toggle;
}

/**
 * @param {HTMLElement} root
 * @param {import("./page.js").Context} context
 */
export function mount(root, context) {
  const filters = new Filters(LIVE_PAGE, context);
  const controls = filterControls(filters);
  const values = Object.fromEntries(controls.map(([, { name, value }]) => [name, value]));
  const placeholder = emptyState("No queries yet", "Matching queries appear here as they are answered.");
  const feed = new Feed("Live queries", COLUMNS, MAX_ROWS, cells, placeholder);
  const notices = h("div", { class: "query-notices" });
  const tally = note();
  const toggle = h("button", { onclick: () => (visit.isPaused ? start() : pause()) });
  let watching = new AbortController();
  const visit = currentVisit();
  const { counts } = visit;

  /** @param {{data: Batch}} event */
  function onEvent({ data }) {
    const { queries, members } = data;
    counts.received += queries.length;
    counts.skipped += data.skipped;
    counts.isEstimate ||= data.is_estimate;
    counts.maxPerS = data.max_per_s;
    const names = new Map(members.map((member) => [member.node_id, distinctName(member, members)]));
    const rows = queries.map((query) => ({ ...query, node: names.get(query.node_id) }));
    for (const query of queries) rememberClient(query.client_name, query.client);
    visit.rows = [...visit.rows, ...rows].slice(-MAX_ROWS);
    if (rows.length) feed.add(rows);
    feed.element.hidden = !counts.received && !countReporting(members);
    update(notices, missingMembers(members));
    update(tally, describeCounts(counts));
  }

  /**
   * @param {string} state
   * @param {Error & {status?: number}} [error]
   */
  function onState(state, error) {
    feed.setConnectionState(state, error);
    if (error && (state === "ended" || error.status === 404)) {
      pause();
      update(notices, errorState("Could not load the queries", error));
      feed.element.hidden = !counts.received;
    }
  }

  function start() {
    watching = new AbortController();
    visit.isPaused = false;
    setText(toggle, "Pause");
    const signal = AbortSignal.any([context.signal, watching.signal]);
    watch(withQuery("/v1/queries/watch", values), { signal, since: undefined, onEvent, onState });
  }

  function pause() {
    watching.abort();
    visit.isPaused = true;
    setText(toggle, "Resume");
    feed.setConnectionState("paused");
  }

  root.className = "live-queries";
  feed.container.before(tally);
  const form = filters.form(controls);
  const { client } = form.elements;
  form.addEventListener("submit", () => (client.value = clientAddress(client.value)), { capture: true });
  show(context.buttons, filterToggle(form, Object.values(values).filter(Boolean).length), toggle);
  show(root, form, notices, feed.element);
  if (visit.rows.length) {
    feed.add(visit.rows);
    update(tally, describeCounts(counts));
  }
  if (visit.isPaused) pause();
  else start();
}
