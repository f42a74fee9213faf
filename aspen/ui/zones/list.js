// All zones that the token may read, and the way to the pages below #/zones.

import { json } from "../api.js";
import { badge, empty, failed, h, heading, loading, note, redraw, roving, show, table } from "../dom.js";
import { input } from "../form.js";
import { bare, count, counted } from "../format.js";
import { live } from "../live.js";
import { mayRead, mayWrite, readable } from "../rights.js";
import { asciiName, zonePage, zoneRoute } from "./hosts.js";
import * as newZone from "./new.js";
import { inLetters } from "./records/names.js";
import * as registrar from "./registrar.js";
import { openUpdates, when } from "./wording.js";
import * as zone from "./zone.js";

export const title = "Zones";

const SHOWN = 500;
const COLUMNS = [["Zone", "strong"], ["State"], ["Signing", "minor"], ["Records", "number"]];

export function mount(root, context) {
  const [name, part] = context.rest.split("/");
  if (!name) return list(root, context);
  if (name === "new") return newZone.mount(root, { ...context, zones: () => allZones(context.signal) });
  if (part === "registrar") return registrar.mount(root, decodeURIComponent(name), context);
  return zone.mount(root, context);
}

export async function allZones(signal) {
  if (!mayRead("zone", "*")) {
    const missing = (error) => (error.status === 404 ? [] : Promise.reject(error));
    const one = (name) => json(zoneRoute(name, "?consistency=stale"), { signal }).catch(missing);
    return (await Promise.all([...new Set(readable("zone"))].sort().map(one))).flat();
  }
  const zones = [];
  for (let more = true; more;) {
    const after = zones.length ? `&after=${encodeURIComponent(zones.at(-1).name)}` : "";
    const page = await json(`/v1/zones?consistency=stale${after}`, { signal });
    zones.push(...page.zones);
    more = page.more;
  }
  return zones;
}

function state({ settings, follows }) {
  if (!settings.enabled) return badge("off", "disabled");
  if (!follows) return badge("well", "online");
  if (follows.expired) return badge("bad", "expired");
  return follows.error ? badge("warn", "can’t follow its server") : badge("well", "follows another server");
}

function zoneTable(zones, samples) {
  if (!zones.length) return empty("No zone matches", "The search above finds records, too.");
  const queries = new Map(samples.map(({ labels, value }) => [labels.zone, value]));
  const cells = (each) => [
    h("a", { href: zonePage(each.name), "data-key": each.name }, inLetters(bare(each.name))),
    [state(each), " ", openUpdates(each)],
    each.signed ? "signed" : h("span", { class: "quiet" }, "not signed"),
    count(each.records),
    ...(queries.size ? [count(queries.get(each.name) ?? 0)] : []),
    when(each.changed_at_ms),
  ];
  const columns = [...COLUMNS, queries.size && ["Queries", "number"], ["Changed", "number"]].filter(Boolean);
  const grid = table("Zones", columns, zones.slice(0, SHOWN).map(cells));
  roving(grid, "a");
  return [grid, note(zones.length > SHOWN && `The first ${SHOWN} of `, counted(zones.length, "zone"))];
}

async function list(root, { signal, query, go }) {
  const mayCreate = mayWrite("zone", "*");
  const create = mayCreate && h("a", { class: "button primary", href: "#/zones/new" }, "New zone");
  const top = [heading("Zones", !mayCreate && "Creating one needs the right to write all zones.", create)];
  show(root, top, loading());
  const zones = await allZones(signal).catch((error) => error);
  if (zones instanceof Error)
    return show(
      root,
      top,
      failed("They can’t be read", zones, () => go("#/zones")),
    );
  const advice = mayCreate && "A zone says where a domain’s web site and mail are. “New zone” makes one.";
  if (!zones.length) return show(root, top, empty("There are no zones yet", advice));

  const [found, label] = [h("div"), "Find a zone"];
  const filter = input({ type: "search", "aria-label": label, placeholder: label, value: query.get("q") });
  const draw = () => {
    const [wanted, samples] = [asciiName(filter.value), live.metrics?.get("aspen_dns_zone_queries_total")];
    const matches = ({ name }) =>
      inLetters(name).includes(inLetters(wanted)) || `${wanted}.`.endsWith(`.${name}`);
    redraw(found, [wanted, samples], () => zoneTable(zones.filter(matches), samples ?? []));
  };
  const onsubmit = (event) => (event.preventDefault(), found.querySelector("a")?.click());
  show(root, top, h("form", { class: "filter", oninput: draw, onsubmit }, filter), found);
  return live.follow(draw, signal);
}
