// Reads all zones that the token may read, and tells which of them use a TSIG key.

import { json } from "../api.js";
import { stripDot } from "../format.js";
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

/**
 * Return true if a self rule, such as "*.hosts.example A,AAAA", selects the key.
 * @param {string} rule
 * @param {string} key
 */
function selectsKey(rule, key) {
  const [pattern] = rule.split(" ");
  if (pattern.startsWith("*")) return key.endsWith(pattern.slice(1));
  if (pattern.endsWith(".*")) return `${key}.`.startsWith(pattern.slice(0, -1));
  return key === pattern;
}

/**
 * Return true if the zone uses the key. In server and ACL entries, the key name follows a #.
 * @param {{settings: Record<string, string[]>, secondary?: {primaries: string[]}}} zone
 * @param {string} key
 */
export function usesKey({ settings, secondary }, key) {
  const selfRules = [...(settings.update_self ?? []), ...(settings.update_selfsub ?? [])];
  if (selfRules.some((rule) => selectsKey(rule, key))) return true;
  const servers = [...settings.notify, ...(secondary?.primaries ?? [])];
  const entries = [...servers, ...settings.transfer_acl, ...settings.update_acl];
  const suffixes = entries.map((entry) => entry.split("#")[1]?.toLowerCase() ?? "");
  return [...settings.transfer_keys, ...settings.update_keys, ...suffixes].map(stripDot).includes(key);
}
