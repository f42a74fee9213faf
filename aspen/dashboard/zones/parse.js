// Asks the node how to read what the user has typed, so that the dashboard and the command line agree.

import { send } from "../api.js";
import { fieldError } from "../form.js";

/** The node's limit on the records, and on the unsaved names, in one request. */
export const MAX_PARSED = 100;

/** Send `{zone, records, unsaved_names}` to the node, and return `{zones, records}` as it reads them. */
export function parseInput(typed, signal) {
  return send("POST", "/v1/parse", typed, { signal, repeatable: true });
}

/**
 * Return the absolute name of the one zone that a domain name, URL or network stands for. A form shows any
 * error at `control`.
 */
export async function parseZone(text, control) {
  const { zones } = await parseInput({ zone: text }).catch(({ message }) => {
    throw fieldError(control, message);
  });
  if (zones.length > 1)
    throw fieldError(control, `${text} has ${zones.length} zones. Choose one, such as ${zones[0].network}`);
  return zones[0].name;
}
