// The Live tab, which follows the queries of all members. A watch costs every member some work, so pausing
// ends it, and so does leaving the page.

import { watch } from "../api.js";
import { aside, badge, emptyState, h, note, setText, show, update } from "../dom.js";
import { Filters, withQuery } from "../filters.js";
import { formatCount, pluralize, stripDot, visibleText } from "../format.js";
import { Feed } from "../keys/feed.js";
import { formatClock, RCODES } from "./chart.js";
import { nameLink } from "./lookup.js";
import {
  countReporting,
  distinctName,
  LIVE_PAGE,
  missingMembers,
  queriesError,
  selectionControls,
} from "./selection.js";

/**
 * @typedef {Record<"client" | "transport" | "name" | "type" | "rcode" | "source" | "zone" | "variant" | "view", string>
 *   & {time_ms: number, node_id: number, answers: string[], has_more_answers: boolean}} Query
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
  ["Client", "named"],
  ["Node", "named"],
  ["Time", "minor"],
];
/** @type {Record<string, string>} */
const SOURCES = { packet: "pkarr packet", service: "service", kv: "key-value store", none: "no zone" };

/** @param {Query} query */
function describeSource({ source, zone, variant }) {
  if (source !== "zone") return SOURCES[source] ?? source;
  return visibleText(variant ? `${zone}.${variant}` : stripDot(zone));
}

/** @param {Query} query */
function answerCell({ rcode, answers, has_more_answers: hasMore }) {
  const text = visibleText([...answers, ...(hasMore ? ["…"] : [])].join(", "));
  const records = h("span", { class: "mono" }, text);
  if (rcode !== "NOERROR") return [badge(rcode === "SERVFAIL" ? "bad" : "warn", rcode), " ", records];
  return text ? records : h("span", { class: "quiet" }, "no records");
}

/** @param {Query & {node: string}} query */
function cells(query) {
  return [
    query.name && nameLink(query.name, query),
    query.type,
    answerCell(query),
    describeSource(query),
    [query.client || "unknown", aside([query.transport, query.view].filter(Boolean).join(", "))],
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
 * @param {HTMLElement} root
 * @param {import("./page.js").Context} context
 */
export function mount(root, context) {
  const filters = new Filters(LIVE_PAGE, context);
  const controls = filterControls(filters);
  const values = Object.fromEntries(controls.map(([, { name, value }]) => [name, value]));
  const placeholder = emptyState("No queries yet", "Matching queries appear here as they are answered.");
  const feed = new Feed("Live queries", COLUMNS, MAX_ROWS, cells, placeholder);
  const notices = h("div");
  const tally = note();
  const toggle = h("button", { onclick: () => (watching.signal.aborted ? start() : pause()) });
  let watching = new AbortController();
  let received = 0;
  let skipped = 0;
  let isEstimate = false;

  /** @param {{data: Batch}} event */
  function onEvent({ data }) {
    const { queries, members } = data;
    received += queries.length;
    skipped += data.skipped;
    isEstimate ||= data.is_estimate;
    const names = new Map(members.map((member) => [member.node_id, distinctName(member, members)]));
    if (queries.length) feed.add(queries.map((query) => ({ ...query, node: names.get(query.node_id) })));
    feed.element.hidden = !received && !countReporting(members);
    update(notices, missingMembers(members));
    update(
      tally,
      `${pluralize(received, "query", "queries")} received, `,
      h("span", { class: skipped > 0 && "warn" }, `${isEstimate ? "≈" : ""}${formatCount(skipped)} skipped`),
      `. Each node sends up to ${data.max_per_s} per second, and the newest ${MAX_ROWS} stay here.`,
    );
  }

  /**
   * @param {string} state
   * @param {Error & {status?: number}} [error]
   */
  function onState(state, error) {
    feed.setConnectionState(state, error);
    if (error && (state === "ended" || error.status === 404)) {
      pause();
      update(notices, queriesError(error));
      feed.element.hidden = !received;
    }
  }

  function start() {
    watching = new AbortController();
    setText(toggle, "Pause");
    const signal = AbortSignal.any([context.signal, watching.signal]);
    watch(withQuery("/v1/queries/watch", values), { signal, since: undefined, onEvent, onState });
  }

  function pause() {
    watching.abort();
    setText(toggle, "Resume");
    feed.setConnectionState("paused");
  }

  root.className = "live-queries";
  feed.container.before(tally);
  show(context.buttons, toggle);
  show(root, filters.form(controls), notices, feed.element);
  start();
}
