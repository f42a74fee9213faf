// The list of stored packets. Its filters are in the URL, so they survive a look at one of the packets.

import { json } from "../api.js";
import { button } from "../changes.js";
import { keepCurrent } from "../current.js";
import { badge, emptyState, h, loadingState, note, table, update } from "../dom.js";
import { field, form, input } from "../form.js";
import { formatAge, pluralize, visibleText } from "../format.js";

/** @typedef {{ key: string, state: string, age_ms: number, records: string[], has_more_records: boolean }} Packet */
/** @typedef {{ packets: Packet[], next: string | null, scanned: number }} Listing */

const COLUMNS = [["Key"], ["Records", "wrap"], ["State", "minor"], ["Last published", "number"]];
const PAGE_SIZE = 25;
const MAX_REQUESTS_PER_PAGE = 50; // A request ends early if few packets match.
const REFRESH_MS = 4_000;
const FILTERED_REFRESH_MS = 30_000; // A filter may have to read the whole store.
const HOUR_MS = 3_600_000;
const AGES = [
  { name: "", label: "At any time", filter: "" },
  { name: "hour", label: "In the last hour", filter: `max_age_ms=${HOUR_MS}` },
  { name: "day", label: "In the last day", filter: `max_age_ms=${24 * HOUR_MS}` },
  { name: "over-hour", label: "Over an hour ago", filter: `min_age_ms=${HOUR_MS}` },
  { name: "over-day", label: "Over a day ago", filter: `min_age_ms=${24 * HOUR_MS}` },
];

/**
 * @param {URLSearchParams} query
 * @param {(hash: string) => void} go
 */
function filterForm(query, go) {
  const text = input({ type: "search", value: query.get("text") ?? "" });
  const options = AGES.map(({ name, label }) =>
    h("option", { value: name, selected: name === query.get("age") }, label),
  );
  const age = h("select", null, options);
  const fields = [field("Text or address", text, ""), field("Published", age, "")];
  const element = form(fields, h("button", null, "Filter"), async () => {
    go(`#/packets?${new URLSearchParams({ text: text.value.trim(), age: age.value })}`);
  });
  element.className = "finder";
  return element;
}

/**
 * Return a listing with up to a page of further packets.
 * @param {Listing} listing
 * @param {URLSearchParams} query
 * @param {AbortSignal} signal
 * @returns {Promise<Listing>}
 */
async function extend(listing, query, signal) {
  const parameters = new URLSearchParams(AGES.find(({ name }) => name === query.get("age"))?.filter);
  parameters.set("consistency", "stale");
  const text = query.get("text");
  if (text) parameters.set("text", text);
  const packets = [...listing.packets];
  const wanted = packets.length + PAGE_SIZE;
  let { next, scanned } = listing;
  for (let requests = 0; requests < MAX_REQUESTS_PER_PAGE && packets.length < wanted; requests++) {
    parameters.set("limit", String(wanted - packets.length));
    if (next !== null) parameters.set("after", next);
    const page = await json(`/v1/packets?${parameters}`, { signal });
    packets.push(...page.packets);
    scanned += page.scanned;
    next = page.next_after;
    if (next === null) break;
  }
  return { packets, next, scanned };
}

/** @param {string} key */
export const keyLink = (key) => h("a", { class: "mono public-key", href: `#/packets/${key}` }, key);

/** @param {Packet} packet */
function cells(packet) {
  const lines = [...packet.records, ...(packet.has_more_records ? ["…"] : [])];
  return [
    keyLink(packet.key),
    lines.map((line) => h("p", { class: "mono record" }, visibleText(line))),
    badge(packet.state === "live" ? "well" : "warn", packet.state),
    formatAge(packet.age_ms),
  ];
}

/**
 * @param {URLSearchParams} query
 * @param {AbortSignal} signal
 * @param {(hash: string) => void} go
 */
export function storedPackets(query, signal, go) {
  const results = h("div", null, loadingState());
  const isFiltered = Boolean(query.get("text") || query.get("age"));
  let pageCount = 1;
  let shownCount = 0;
  const more = h("p", { class: "buttons", hidden: true }, button("Show more packets", showMore));
  const intervalMs = isFiltered ? FILTERED_REFRESH_MS : REFRESH_MS;
  const load = keepCurrent(results, { what: "the packets", read, draw, signal, intervalMs });

  async function read() {
    /** @type {Listing} */
    let listing = await extend({ packets: [], next: null, scanned: 0 }, query, signal);
    for (let page = 1; page < pageCount && listing.next !== null; page++)
      listing = await extend(listing, query, signal);
    return listing;
  }

  /** @param {Listing} listing */
  function draw({ packets, next, scanned }) {
    const nothing = isFiltered ? "No packets match these filters" : "No packets are stored";
    update(
      results,
      packets.length > 0 && table("Stored packets", COLUMNS, packets.map(cells)),
      packets.length === 0 && next === null && emptyState(nothing),
      next !== null && isFiltered && note(`Searched ${pluralize(scanned, "key")} so far.`),
    );
    more.hidden = next === null;
    shownCount = packets.length;
  }

  async function showMore() {
    const firstNew = shownCount;
    pageCount += 1;
    await load();
    results.querySelectorAll("a")[firstNew]?.focus();
  }

  const title = h("h2", { class: "hidden" }, "Stored packets");
  return h("section", null, title, filterForm(query, go), results, more);
}
