// The menu on a zone's page that switches between the zone and its variants.

import { json } from "../../api.js";
import { notify } from "../../changes.js";
import { dialog, menuButton } from "../../dialog.js";
import { field, fieldError, input } from "../../form.js";
import { mayRead } from "../../rights.js";
import { addressType, zonePage, zoneRoute } from "../hosts.js";
import { fullName } from "./names.js";

export const VIEWS_PAGE = "#/zones/views";

/** Return the names of the cluster's views, or an empty list if the token may not list them. */
export async function listViewNames(signal) {
  if (!mayRead("zone", "*")) return [];
  const { views } = await json("/v1/views?consistency=stale", { signal });
  return views.map(({ name }) => name);
}

/** Return the menu, or null if there is nothing to choose. `suffix` is the path of the tab to stay on. */
export function viewPicker(zone, viewNames, { go, suffix }) {
  const variants = zone.variants ?? [];
  const mayHaveVariants = !zone.secondary && !zone.presigned && !zone.catalog;
  const views = [...new Set([...variants, ...(mayHaveVariants ? viewNames : [])])].sort();
  if (!views.length || !mayRead("zone", zone.name)) return null;
  const open = (view) => go(zonePage(fullName({ name: zone.name, view }), suffix));
  const item = (view) => [variants.includes(view) ? view : `${view} (no differences)`, () => open(view)];
  return menuButton(`View: ${zone.view ?? "none"}`, [
    ["None: the zone itself", () => open()],
    ...views.map(item),
    mayRead("zone", "*") && ["As seen from an address…", () => openAsAddress(zone, open)],
    mayRead("zone", "*") && ["Manage views", () => go(VIEWS_PAGE)],
  ]);
}

async function openAsAddress(zone, open) {
  const control = input({ class: "mono", placeholder: "10.0.0.7" });
  const run = () => {
    const address = control.value.trim();
    if (!addressType(address)) throw fieldError(control, "Enter an IPv4 or IPv6 address");
    // Checking only the apex is enough to learn which variant applies.
    const query = new URLSearchParams({ as: address, name: "@", signatures: false, consistency: "stale" });
    return json(zoneRoute(zone.name, `/check?${query}`));
  };
  const content = field(
    "Client address",
    control,
    "For clients of a resolver, enter the resolver’s address.",
  );
  const match = await dialog("Show the zone as a client sees it", content, { action: "Show", run });
  if (!match) return;
  const address = control.value.trim();
  open(match.view);
  if (match.view) notify(`${address} is in ${match.network}, so it sees the view ${match.view}.`);
  else notify(`${address} sees the zone itself.`);
}
