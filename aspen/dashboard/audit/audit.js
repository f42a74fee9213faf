// The Audit log page, which lists who changed what. The filters are in the URL, so a search can be shared.

import { json } from "../api.js";
import { button, diffList } from "../changes.js";
import { keepCurrent } from "../current.js";
import { emptyState, h, heading, loadingState, note, redraw, refocus, show } from "../dom.js";
import { Filters } from "../filters.js";
import { formatCount, formatDateTime, stripDot, toSentence, visibleText } from "../format.js";
import { live } from "../live.js";
import { mayRead, readableResources } from "../rights.js";

export const title = "Audit log";

const PAGE_SIZE = 50;
const MAX_REQUESTS_PER_PAGE = 10; // A request ends early if few entries match.
const FILTERED_REFRESH_MS = 30_000; // A filter may have to read the whole log.
const PREVIEW_LINES = 4; // Diff lines shown before an entry is expanded.
const KINDS = {
  records: "Records",
  zone: "Zones",
  settings: "Settings",
  dnssec: "DNSSEC",
  access: "Tokens and grants",
  member: "Members",
};
const SOURCES = {
  http: "Admin API",
  powerdns: "PowerDNS API",
  dyndns: "DynDNS",
  update: "Dynamic update",
  transfer: "Zone transfer",
  python: "Python API",
  automatic: "Automatic",
  offline: "Offline",
};
const TEXT_FILTERS = ["text", "by", "zone", "kind", "source"];
const TIME_FILTERS = ["since", "until"];

/** Return true if the user may read anything that the log records. */
export const mayOpen = () => readableResources("zone").length > 0 || mayRead("cluster") || mayRead("packets");

const pageLink = (query) => `#/audit${query.size ? `?${query}` : ""}`;

function filterForm(query, go) {
  const filters = new Filters("#/audit", { query, go });
  return filters.form([
    ["Text or address", filters.text("text", { type: "search" })],
    ["By", filters.text("by")],
    ["Zone", filters.text("zone")],
    ["Kind", filters.choice("kind", KINDS)],
    ["Source", filters.choice("source", SOURCES)],
    ["From", filters.text("since", { type: "datetime-local" })],
    ["Until", filters.text("until", { type: "datetime-local" })],
  ]);
}

/** Convert the page's query to that of the API. Times in the page's query are local. */
function apiQuery(query) {
  const parameters = new URLSearchParams({ consistency: "stale" });
  for (const name of TEXT_FILTERS) if (query.get(name)) parameters.set(name, query.get(name));
  for (const name of TIME_FILTERS)
    if (query.get(name)) parameters.set(`${name}_ms`, Math.max(0, Date.parse(query.get(name))));
  return parameters;
}

/** Read up to a page of entries that precede the number `before`, or the newest ones if that is null. */
export async function readPage(query, before, signal, size = PAGE_SIZE) {
  const parameters = apiQuery(query);
  const entries = [];
  let next = before;
  for (let requests = 0; requests < MAX_REQUESTS_PER_PAGE && entries.length < size; requests++) {
    parameters.set("limit", size - entries.length);
    if (next !== null) parameters.set("before", next);
    const page = await json(`/v1/audit?${parameters}`, { signal });
    entries.push(...page.entries);
    next = page.next_before;
    if (next === null) break;
  }
  return { entries, next };
}

function entryDiff({ number, removed, added, omitted }) {
  const lines = [
    ...removed.map((line) => ["-", visibleText(line)]),
    ...added.map((line) => ["+", visibleText(line)]),
    ...(omitted ? [[" ", `and ${formatCount(omitted)} more that the log doesn’t list`]] : []),
  ];
  const label = `Change ${number}`;
  if (lines.length <= PREVIEW_LINES) return lines.length > 0 && diffList(lines, label);
  const element = h("div");
  const expand = () => show(element, diffList(lines, label)).firstChild.focus();
  const more = button(`Show ${formatCount(lines.length - PREVIEW_LINES + 1)} more`, expand, {
    class: "plain",
  });
  return show(element, diffList(lines.slice(0, PREVIEW_LINES - 1), label), more);
}

/** The log knows members only by their IDs, so a member that is still in the cluster gets its name here. */
export function entryTitle({ topic, name, summary }) {
  const member = topic === "member" && live.status?.members.find((each) => String(each.node_id) === name);
  const text = member?.name ? summary.replace(name, () => `${name} (${member.name})`) : summary;
  return toSentence(visibleText(text)).replace(/\.$/, "");
}

function entryItem(entry, query) {
  const narrowTo = (name, value) => {
    const narrowed = new URLSearchParams(query);
    narrowed.set(name, value);
    return h("a", { href: pageLink(narrowed) }, visibleText(value));
  };
  const zone = entry.zone !== "" && [" in ", narrowTo("zone", stripDot(entry.zone))];
  const source = SOURCES[entry.source] ?? entry.source;
  return h(
    "li",
    { tabindex: "-1" },
    h(
      "p",
      { class: "quiet" },
      formatDateTime(entry.at_ms),
      h("br"),
      narrowTo("by", entry.by),
      ` · ${source}`,
    ),
    h("div", null, h("p", null, h("strong", null, entryTitle(entry)), zone), entryDiff(entry)),
  );
}

export function mount(root, { signal, query, go }) {
  const scope = mayRead("admin")
    ? "Newest first."
    : "Newest first. Only changes to what you may read are listed.";
  const results = h("div", null, loadingState());
  show(root, heading(title, scope), filterForm(query, go), results);
  const list = h("ol", { class: "audit", "aria-label": "Changes" });
  let newest = null; // The number of the newest entry in the list, or 0 if it is empty.
  let next = null;

  /** Add the entries that have appeared since the last read. If they fill a page, start again with them. */
  function drawNewest(page) {
    const entries = page.entries.filter(({ number }) => number > newest);
    if (newest === null || entries.length === PAGE_SIZE) {
      list.replaceChildren();
      next = page.next;
    }
    list.prepend(...entries.map((entry) => entryItem(entry, query)));
    newest = entries[0]?.number ?? newest ?? 0;
    drawFrame();
  }

  async function showOlder() {
    const page = await readPage(query, next, signal);
    const items = page.entries.map((entry) => entryItem(entry, query));
    list.append(...items);
    next = page.next;
    drawFrame(items.length === 0);
    refocus(items[0]);
  }

  function drawFrame(hasFoundNothing = false) {
    const isEmpty = !list.children.length;
    const nothing = query.size ? "No changes match these filters" : "No changes have been recorded yet";
    const older = () =>
      button(isEmpty || hasFoundNothing ? "Keep searching" : "Show older changes", showOlder);
    redraw(results, [isEmpty, next], () => [
      !isEmpty && list,
      isEmpty && (next === null ? emptyState(nothing) : note("None of the most recent changes match.")),
      next !== null && h("p", { class: "buttons" }, older()),
    ]);
  }

  keepCurrent(results, {
    what: "the audit log",
    read: () => readPage(query, null, signal),
    draw: drawNewest,
    signal,
    intervalMs: query.size ? FILTERED_REFRESH_MS : 0,
  });
}
