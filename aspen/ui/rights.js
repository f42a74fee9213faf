// What the holder of this token may do, as /v1/tokens/self says. It decides which buttons are there; the node checks
// every request itself. Pages are opened once the rights are known, and again when another token is used.
//
//   mayRead("zone", "example.com")   mayWrite("zone", "example.com")   the zone as a whole; "*": all zones, new ones too
//   mayWrite("record", "example.com", "www.example.com", "A")          without name and type: some of its records
//   mayRead("key", "config/a")       a key, or all keys with this prefix; one character per octet
//   mayWrite("service", "web")       without a name: all services
//   mayRead("packets")   mayRead("cluster")   mayWrite("admin")        the last: members, tokens, TSIG keys

import { bare, keyTyped } from "./format.js";

const NOBODY = { name: "", admin: false, read: [], write: [], only: [] };
const SERVICES = "aspen/services/";

/** `{name, admin, read, write, only}`; without a name, no token is valid (any more). */
export let holder = NOBODY;

export function learn(told) {
  holder = { ...NOBODY, ...told };
}

export function mayRead(kind, ...what) {
  return holder.admin || includes([...holder.read, ...holder.write], kind, ...what);
}

export function mayWrite(kind, ...what) {
  if (holder.admin) return true;
  if (kind === "cluster" || !includes(holder.write, kind, ...what)) return false;
  if (!holder.only.length || !["zone", "record"].includes(kind)) return true;
  const [, name, type] = what;
  if (kind === "zone" || name === undefined) return kind === "record";
  const types = type === "ALIAS" ? ["A", "AAAA"] : [type];
  return types.every((each) => holder.only.some((rule) => permits(rule, bare(name).toLowerCase(), each)));
}

/** As `mayWrite` for "zone" and "record", given the zone as the API shows it: the catalog reaches all zones. */
export function mayWriteIn(zone, kind, ...what) {
  return mayWrite(kind, zone.name, ...what) && (!zone.catalog || mayWrite("zone", "*"));
}

/** What it may read of one kind: zones, prefixes of keys, or services. "*" is all zones, "" all keys or services. */
export function readable(kind) {
  if (holder.admin) return [kind === "zone" ? "*" : ""];
  const all = [...holder.read, ...holder.write];
  if (kind === "zone") return named(all, "zone:");
  const prefixes = named(all, "keys:").map(keyTyped);
  if (kind === "key") return prefixes;
  if (mayRead("service")) return [""];
  return named(prefixes, SERVICES).flatMap((rest) => /^([^/]+)\/?$/.exec(rest)?.[1] ?? []);
}

function named(resources, start) {
  return resources.filter((each) => each.startsWith(start)).map((each) => each.slice(start.length));
}

function includes(resources, kind, name = "") {
  if (kind === "zone" || kind === "record")
    return named(resources, "zone:").some((zone) => zone === "*" || zone === bare(name).toLowerCase());
  if (kind === "service") return includes(resources, "key", SERVICES + (name && `${name}/`));
  if (kind === "key") return named(resources, "keys:").some((prefix) => name.startsWith(keyTyped(prefix)));
  return resources.includes(kind);
}

/** As aspen/dns/zones/update_rules.py. */
function permits(rule, name, type) {
  const [pattern, ...types] = rule.split(/[ ,]+/);
  if (types.length && !types.includes(type)) return false;
  if (pattern.startsWith("*")) return name.endsWith(pattern.slice(1));
  return pattern.endsWith(".*") ? `${name}.`.startsWith(pattern.slice(0, -1)) : name === pattern;
}
