// Reads all zones that the token may read.

import { json } from "../api.js";
import { mayRead, readableResources } from "../rights.js";
import { zoneRoute } from "./hosts.js";

/** @param {AbortSignal} [signal] */
export async function allZones(signal) {
  if (!mayRead("zone", "*")) {
    /** @param {{status?: number}} error */
    const ignoreNotFound = (error) => (error.status === 404 ? [] : Promise.reject(error));
    /** @param {string} name */
    const readZone = (name) => json(zoneRoute(name, "?consistency=stale"), { signal }).catch(ignoreNotFound);
    return (await Promise.all([...new Set(readableResources("zone"))].sort().map(readZone))).flat();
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
