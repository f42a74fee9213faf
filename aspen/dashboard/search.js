// The Search page, which finds text in zones, records, services, keys and packets.

import { json } from "./api.js";
import {
  aside,
  badge,
  emptyState,
  errorState,
  h,
  heading,
  loadingState,
  note,
  rovingFocus,
  show,
  table,
  truncatedId,
} from "./dom.js";
import { formatCount, keyFromUrl, keyText, pluralize, visibleText } from "./format.js";
import { PUBLIC_KEY } from "./packets/key_lists.js";
import { mayRead } from "./rights.js";
import { zonePage } from "./zones/hosts.js";
import { displayNameIn } from "./zones/records/names.js";
import { displayRdata } from "./zones/records/values.js";
import { splitView } from "./zones/views/names.js";
import { zoneLabel } from "./zones/wording.js";

export const title = "Search";

const SEARCH_TIMEOUT_MS = 30_000;
const INITIAL_HITS = 10; // Per section, so that many records don't push the other sections out of view.
const HEALTH_BADGES = { passing: "well", failing: "bad", stale: "warn", pending: "off", drained: "off" };
const NOUNS = { zone: "zone", service: "service instance", key: "key", packet: "packet" };
const STOP_ADVICE = {
  hits: "Try a more specific search.",
  time: "The search ran out of time. Open a zone or folder to look through it on its own.",
};
const listFormat = new Intl.ListFormat("en-GB");

const zoneLink = ({ within }) => zonePage(within);
const hitName = ({ name, within }) => displayNameIn(splitView(within), name);
const recordLink = (hit) => `${zoneLink(hit)}?q=${encodeURIComponent(hitName(hit))}`;
const folder = (key) => key.slice(0, key.lastIndexOf("/") + 1);

/** For each kind of hit: the section title, the column titles, and a function that returns the hit's link. */
const KINDS = {
  zone: ["Zones", ["Name"], zoneLink],
  record: ["Records", ["Name", "Type", "Value", "Zone"], recordLink],
  disabled: ["Disabled records", ["Name", "Type", "Value", "Zone"], recordLink],
  comment: ["Comments", ["Name", "Type", "Comment", "Zone"], recordLink],
  service: ["Services", ["Instance", "Health", "Address", "Service"], (hit) => `#/services?q=${hit.within}`],
  key: ["Key-value", ["Key", "", "Value"], ({ within }) => `#/keys/${folder(within)}?key=${within}`],
  packet: ["pkarr packets", ["Name", "Type", "Value", "Public key"], (hit) => `#/packets/${hit.within}`],
};

export async function mount(root, { signal, query, go }) {
  const term = query.get("q")?.trim();
  const field = document.getElementById("lookup-text");
  field.value = term ?? "";
  signal.addEventListener("abort", () => field === document.activeElement || (field.value = ""));
  if (!term)
    return show(root, heading(title), emptyState("Enter a name, an address or any text in the search box"));
  show(root, heading(title), loadingState());
  try {
    return show(root, results(term, await search(term, signal)));
  } catch (error) {
    return show(
      root,
      heading(title),
      errorState("The search failed", error, () => go(location.hash)),
    );
  }
}

function search(text, signal) {
  return json(`/v1/search?q=${encodeURIComponent(text)}`, { signal, timeoutMs: SEARCH_TIMEOUT_MS });
}

/** Describe what was searched, as in ["10 of 317 zones", "5 keys"]. */
function describeSearched({ searched, readable_zones: zoneCount }) {
  return Object.entries(NOUNS).flatMap(([kind, noun]) => {
    const number = searched[kind] ?? 0;
    if (kind === "zone" && number < zoneCount)
      return `${formatCount(number)} of ${pluralize(zoneCount, noun)}`;
    return number ? pluralize(number, noun) : [];
  });
}

/** Return a warning for each reason why the search stopped early. */
function stopWarnings(response) {
  const stops = Object.entries(response.stop_reasons);
  return [...Map.groupBy(stops, ([, reason]) => reason)].map(([reason, group]) => {
    const sources = listFormat.format(group.map(([source]) => source));
    return `Results in ${sources} may be incomplete. ${STOP_ADVICE[reason]}`;
  });
}

function results(term, response) {
  const { hits } = response;
  const warnings = stopWarnings(response);
  const total = `${warnings.length ? "at least " : ""}${pluralize(hits.length, "result")}`;
  const nothing = warnings.length ? ": no results so far" : ": no results";
  const searchedCounts = describeSearched(response);
  const key = mayRead("packets") && PUBLIC_KEY.exec(term.toLowerCase())?.[0];
  return [
    heading([h("mark", null, term), hits.length ? `: ${total}` : nothing]),
    warnings.map((text) => h("p", { class: "callout" }, badge("warn", text))),
    key && h("p", null, h("a", { href: `#/packets/${key}` }, "View this key’s packet")),
    // The node lists exact names first, and so their sections come first.
    [...Map.groupBy(hits, (hit) => hit.kind)].map(([kind, group]) => section(kind, group, term)),
    searchedCounts.length > 0 && note(`Searched ${listFormat.format(searchedCounts)}.`),
    !searchedCounts.length && !warnings.length && note("There is no data to search yet."),
  ];
}

function section(kind, hits, term) {
  const [name, titles, href] = KINDS[kind];
  const columns = titles
    .map((text, index) => [text, ["mono", "", "mono wrap", "minor"][index]])
    .filter(([text]) => text);
  const cells = (hit) => {
    const label =
      { key: keyText(keyFromUrl(hit.within)), packet: hit.name.replace(/\.?[^.]+\.$/, "") || "@" }[kind] ??
      zoneLabel(hit.name);
    const isText = ["key", "comment"].includes(kind);
    const value = isText ? visibleText(hit.value) : displayRdata(hit.type, hit.value);
    const all = [
      h("a", { href: href(hit) }, highlight(label, term)),
      kind === "service" ? badge(HEALTH_BADGES[hit.type], hit.type) : hit.type,
      highlight(value.replace(/[\0-\x08\x0e-\x1f\x7f\ufffd]+/g, "·"), term),
      kind === "packet" ? truncatedId(hit.within) : zoneLabel(hit.within),
    ];
    return all.filter((_, index) => titles[index]);
  };
  const grid = h("div");
  const refresh = rovingFocus(grid, "a");
  const draw = (limit) => {
    const all = () => {
      draw(hits.length);
      grid.querySelectorAll("a")[limit].focus();
    };
    const more =
      limit < hits.length && h("button", { class: "plain", onclick: all }, `Show all ${hits.length}`);
    show(grid, table(name, columns, hits.slice(0, limit).map(cells), { class: "hits" }), more);
    refresh();
  };
  draw(INITIAL_HITS);
  const zones =
    kind === "record" ? ` in ${pluralize(new Set(hits.map((hit) => hit.within)).size, "zone")}` : "";
  return h("section", null, h("h2", null, name, aside(`${hits.length}${zones}`)), grid);
}

/** Highlight the search term. An IPv4 address is also highlighted in reverse order, as in PTR names. */
function highlight(text, term) {
  const variants = [term, ...(/^[\d.]+$/.test(term) ? [term.split(".").reverse().join(".")] : [])];
  const expression = new RegExp(
    `(${variants.map((form) => form.replace(/[^\w\s]/g, "\\$&")).join("|")})`,
    "i",
  );
  return text.split(expression).map((part, index) => (index % 2 ? h("mark", null, part) : part));
}
