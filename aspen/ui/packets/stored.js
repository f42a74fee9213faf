// The list of stored packets. Its filters are in the URL, so they survive a look at one of the packets.

import { json } from "../api.js";
import { button } from "../changes.js";
import { badge, emptyState, errorState, h, loadingState, note, show, table } from "../dom.js";
import { field, form, input } from "../form.js";
import { formatAge, pluralize, visibleText } from "../format.js";

/** @typedef {{ key: string, state: string, age_ms: number, records: string[], has_more_records: boolean }} Packet */
/** @typedef {{ packets: Packet[], next: string | null, scanned: number }} Listing */

const COLUMNS = [["Key"], ["Records", "wrap"], ["State", "minor"], ["Last published", "number"]];
const PAGE_SIZE = 25;
const MAX_REQUESTS_PER_PAGE = 50; // A request ends early if few packets match.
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

  /** @param {Listing} previous */
  async function load(previous) {
    const listing = await extend(previous, query, signal);
    const { packets, next, scanned } = listing;
    const showMore = async () => {
      await load(listing);
      results.querySelectorAll("a, button")[packets.length]?.focus();
    };
    const nothing = isFiltered ? "No packets match these filters" : "No packets are stored";
    show(
      results,
      packets.length > 0 && table("Stored packets", COLUMNS, packets.map(cells)),
      packets.length === 0 && next === null && emptyState(nothing),
      next !== null && isFiltered && note(`Searched ${pluralize(scanned, "key")} so far.`),
      next !== null && h("p", { class: "buttons" }, button("Show more packets", showMore)),
    );
  }

  function start() {
    load({ packets: [], next: null, scanned: 0 }).catch((error) => {
      show(results, errorState("Could not list the packets", error, start));
    });
  }

  start();
  return h("section", null, h("h2", { class: "hidden" }, "Stored packets"), filterForm(query, go), results);
}
