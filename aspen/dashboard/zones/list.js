// The zone list, and the routing of the pages under #/zones.

import { button } from "../changes.js";
import { keepCurrent } from "../current.js";
import {
  aside,
  badge,
  emptyState,
  h,
  heading,
  loadingState,
  note,
  redraw,
  rovingFocus,
  show,
  table,
} from "../dom.js";
import { input } from "../form.js";
import { formatCount, pluralize, stripDot } from "../format.js";
import { live } from "../live.js";
import { identity, mayRead, mayWrite } from "../rights.js";
import { naturalKey, SortOrder } from "../sorting.js";
import { allZones } from "./all.js";
import { replaceAddress } from "./bulk.js";
import { asciiName, isReverseZone, zonePage } from "./hosts.js";
import { NetworkFilter } from "./networks.js";
import * as forwarding from "./forwarding.js";
import * as newZone from "./new.js";
import { clusterWarnings } from "./overdue.js";
import { sortKey, toUnicode } from "./records/names.js";
import * as registrar from "./registrar.js";
import { fullName } from "./views/names.js";
import * as views from "./views/page.js";
import { VIEWS_PAGE } from "./views/picker.js";
import { privateBadge } from "./views/private.js";
import { asciiAside, formatRelativeTime, openUpdatesBadge } from "./wording.js";
import * as zone from "./zone.js";

export const title = "Zones";

const MAX_ROWS = 500;
const REFRESH_MS = 5_000;
const COLUMNS = [["Zone", "strong"], ["Status"], ["DNSSEC", "minor"], ["Records", "number"]];

export function mount(root, context) {
  const [name, part] = context.rest.split("/");
  if (!name) return mountList(root, context);
  if (name === "new") return newZone.mount(root, { ...context, zones: () => allZones(context.signal) });
  if (name === "views") return views.mount(root, context);
  if (name === "forwarding") return forwarding.mount(root, context);
  if (part === "registrar") return registrar.mount(root, decodeURIComponent(name), context);
  return zone.mount(root, context);
}

/** Return the kind and the text of a zone's status badge. */
function status({ settings, secondary }) {
  if (!settings.enabled) return ["off", "disabled"];
  if (!secondary) return ["well", "active"];
  if (secondary.expired) return ["bad", "expired"];
  return secondary.error ? ["warn", "secondary, refresh failed"] : ["well", "secondary"];
}

/** Forward zones sort by name. Reverse zones follow them, in the order of their addresses. */
function nameKey({ name }) {
  if (isReverseZone(name)) return `2${sortKey(name)}`;
  const withoutAccents = toUnicode(name).normalize("NFD").replace(/\p{M}/gu, "");
  return `1${naturalKey(withoutAccents).replaceAll(".", "\x01")}\0${name}`;
}

/** Return this node's query counts by zone name. */
function queryCounts() {
  const samples = live.metrics?.get("aspen_dns_zone_queries_total") ?? [];
  return new Map(samples.map(({ labels, value }) => [labels.zone, value]));
}

/** Render links to a zone's variants. An entry that is itself a variant has none. */
function variantLinks({ name, view: ownView, variants = [] }) {
  const link = (view) => {
    const label = `${view} view of ${stripDot(name)}`;
    return [" ", h("a", { href: zonePage(fullName({ name, view })), "aria-label": label }, view)];
  };
  return !ownView && variants.length > 0 && aside(["views:", variants.map(link)]);
}

function zoneTable(zones, queries, order) {
  if (!zones.length)
    return emptyState("No matching zones", "To find records, use the search box at the top.");
  const cells = (item) => [
    [
      h("a", { href: zonePage(item.name), "data-key": item.name }, toUnicode(stripDot(item.name))),
      asciiAside(item.name),
      variantLinks(item),
    ],
    [badge(...status(item)), " ", privateBadge(item), " ", openUpdatesBadge(item)],
    item.signed ? "signed" : h("span", { class: "quiet" }, "unsigned"),
    formatCount(item.records),
    ...(queries.size ? [formatCount(queries.get(item.name) ?? 0)] : []),
    formatRelativeTime(item.changed_at_ms),
  ];
  const columns = [...COLUMNS, queries.size && ["Queries", "number"], ["Last modified", "number"]].filter(
    Boolean,
  );
  const grid = table("Zones", columns, order.sorted(zones).slice(0, MAX_ROWS).map(cells));
  order.attach(grid.querySelector("table"));
  rovingFocus(grid, "a");
  return [
    grid,
    note(zones.length > MAX_ROWS && `Showing the first ${MAX_ROWS} of `, pluralize(zones.length, "zone")),
  ];
}

function mountList(root, { signal, query, go }) {
  const mayCreate = mayWrite("zone", "*");
  const create = mayCreate && h("a", { class: "button primary", href: "#/zones/new" }, "New zone");
  const viewsLink = mayRead("zone", "*") && h("a", { class: "button", href: VIEWS_PAGE }, "Views");
  const rulesLink = mayRead("zone", "*") && h("a", { class: "button", href: forwarding.PAGE }, "Forwarding");
  const restriction = !mayCreate && "Creating a zone requires write permission for all zones.";
  const mayEditAnyZone = identity.admin || identity.write.some((resource) => resource.startsWith("zone"));
  const replace = mayEditAnyZone && button("Replace address…", () => replaceAddress(() => go(location.hash)));
  const top = [heading("Zones", restriction, replace, viewsLink, rulesLink, create), clusterWarnings(signal)];
  const advice = mayCreate && "A zone contains the DNS records of a domain. Choose “New zone” to create one.";
  const results = h("div", null, loadingState());
  const label = "Filter zones by name or network";
  const filter = input({ type: "search", "aria-label": label, placeholder: label, value: query.get("q") });
  const networks = new NetworkFilter(() => draw(), signal);
  let zones = null;
  let nameKeys = null;
  let queries = null;
  const sortKeys = {
    Zone: (item) => nameKeys.get(item),
    Status: (item) => status(item).at(-1),
    DNSSEC: (item) => Number(!item.signed),
    Records: (item) => item.records,
    Queries: (item) => queries.get(item.name) ?? 0,
    "Last modified": (item) => item.changed_at_ms,
  };
  const order = new SortOrder(sortKeys, () => draw());
  const draw = () => {
    if (!zones) return;
    filterForm.hidden = !zones.length;
    const term = asciiName(filter.value);
    queries = queryCounts();
    const found = networks.find(filter.value);
    const matchesName = ({ name }) =>
      name.includes(term) || toUnicode(name).includes(toUnicode(term)) || `${term}.`.endsWith(`.${name}`);
    const matches = (item) => matchesName(item) || found?.zones?.some(({ name }) => name === item.name);
    const state = [zones, term, found, [...queries], order.column, order.isDescending];
    redraw(results, state, () =>
      zones.length
        ? [networks.notice(found, mayCreate), zoneTable(zones.filter(matches), queries, order)]
        : emptyState("No zones yet", advice),
    );
  };
  const onsubmit = (event) => {
    event.preventDefault();
    results.querySelector("table a")?.click();
  };
  const filterForm = h("form", { class: "filter", hidden: true, oninput: draw, onsubmit }, filter);
  show(root, top, filterForm, results);
  keepCurrent(results, {
    what: "the zones",
    read: () => allZones(signal),
    draw: (found) => {
      zones = found;
      nameKeys = new Map(zones.map((item) => [item, nameKey(item)]));
      draw();
    },
    intervalMs: REFRESH_MS,
    signal,
  });
  live.subscribe(draw, signal); // The query counts come with each poll.
}
