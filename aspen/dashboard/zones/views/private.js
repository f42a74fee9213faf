// Zones that exist only in some views.

import { badge } from "../../dom.js";
import { field } from "../../form.js";
import { listViewNames } from "./picker.js";

export const VIEWS_LABEL = "Exists only in these views";
export const VIEWS_HINT = "Comma-separated view names. For all other clients, the zone doesn’t exist.";

/**
 * Wrap the control for the views of a new zone. There is no field unless the cluster has views.
 * @param {HTMLInputElement} control
 * @param {AbortSignal} signal
 */
export async function viewsField(control, signal) {
  const names = await listViewNames(signal);
  if (!names.length && !control.value) return null;
  control.placeholder = "no restriction";
  const example = names.length ? ` For example, ${names[0]}.` : "";
  return field(VIEWS_LABEL, control, VIEWS_HINT + example);
}

/** @param {{settings: {views: string[]}}} zone */
export function privateBadge({ settings: { views } }) {
  return views.length > 0 && badge("off", `only in ${views.join(", ")}`);
}
