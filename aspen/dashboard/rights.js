// The permissions of the current token or user, from /v1/tokens/self. They only decide which pages and
// buttons are shown. The node still authorizes every request.
//
// `mayRead` and `mayWrite` take the same arguments:
//
//   ("zone", "example.com")    a whole zone, or "*" for all zones, including new ones
//   ("record", "example.com", "www.example.com", "A")
//                              one RRset; without name and type, at least one RRset of the zone
//   ("key", "config/a")        a key, or all keys with this prefix (one character per byte)
//   ("service", "web")         one service; without a name, all services
//   ("packets"), ("cluster")   pkarr packets; the cluster status
//   ("admin")                  members, tokens and TSIG keys

import { keyFromText, stripDot } from "./format.js";
import { fullName, splitView } from "./zones/views/names.js";

const ANONYMOUS = { name: "", principal: "", user: null, admin: false, read: [], write: [], only: [] };
const SERVICES_PREFIX = "aspen/services/";

/**
 * The caller as `{name, principal, user, admin, read, write, only}`. The name is empty if nobody is signed in.
 * `principal` is the name in the history, and `user` is `{groups, sign_out_url}` after single sign-on.
 */
export let identity = ANONYMOUS;

export function setIdentity(response) {
  identity = response ? { ...ANONYMOUS, ...response, principal: principalOf(response) } : ANONYMOUS;
}

/** Mirrors `Caller.author_name` in aspen/http/server/routing.py. */
function principalOf({ name, user, admin }) {
  if (user) return `user ${name}`;
  return admin ? name.replace("_", " ") : `token ${name}`;
}

export function mayRead(kind, ...args) {
  return identity.admin || covers([...identity.read, ...identity.write], kind, ...args);
}

export function mayWrite(kind, ...args) {
  if (identity.admin) return true;
  if (kind === "cluster" || !covers(identity.write, kind, ...args)) return false;
  if (kind === "zone" && !coversWithVariants(identity.write, ...args)) return false;
  if (!identity.only.length || !["zone", "record"].includes(kind)) return true;
  const [, name, type] = args;
  if (kind === "zone" || name === undefined) return kind === "record";
  const types = type === "ALIAS" ? ["A", "AAAA"] : [type];
  return types.every((item) =>
    identity.only.some((rule) => ruleAllows(rule, stripDot(name).toLowerCase(), item)),
  );
}

/** Return false if `zone-only:NAME` hides the zone's variants. */
export function mayReadVariants(name) {
  return identity.admin || coversWithVariants([...identity.read, ...identity.write], name);
}

/** Like `mayWrite`, for a zone object from the API. A catalog zone requires permission for all zones. */
export function mayWriteIn(zone, kind, ...args) {
  return mayWrite(kind, fullName(zone), ...args) && (!zone.catalog || mayWrite("zone", "*"));
}

/** List the readable zones, key prefixes or services. "*" means all zones, and "" all keys or services. */
export function readableResources(kind) {
  if (identity.admin) return [kind === "zone" ? "*" : ""];
  const all = [...identity.read, ...identity.write];
  if (kind === "zone")
    return [...new Set([...stripPrefix(all, "zone:"), ...stripPrefix(all, "zone-only:")])];
  const prefixes = stripPrefix(all, "keys:").map(keyFromText);
  if (kind === "key") return prefixes;
  if (mayRead("service")) return [""];
  return stripPrefix(prefixes, SERVICES_PREFIX).flatMap((rest) => /^([^/]+)\/?$/.exec(rest)?.[1] ?? []);
}

function stripPrefix(resources, prefix) {
  return resources.filter((item) => item.startsWith(prefix)).map((item) => item.slice(prefix.length));
}

function coversWithVariants(resources, name = "") {
  const names = ["*", ...[name, splitView(name).name].map((item) => stripDot(item).toLowerCase())];
  return stripPrefix(resources, "zone:").some((zone) => names.includes(zone));
}

function covers(resources, kind, name = "") {
  if (kind === "zone" || kind === "record") {
    const zoneOnly = `zone-only:${stripDot(name).toLowerCase()}`;
    return resources.includes(zoneOnly) || coversWithVariants(resources, name);
  }
  if (kind === "service") return covers(resources, "key", SERVICES_PREFIX + (name && `${name}/`));
  if (kind === "key")
    return stripPrefix(resources, "keys:").some((prefix) => name.startsWith(keyFromText(prefix)));
  return resources.includes(kind);
}

/** Return true if a record rule matches. Mirrors aspen/dns/zones/update_rules.py. */
function ruleAllows(rule, name, type) {
  const [pattern, ...types] = rule.split(/[ ,]+/);
  if (types.length && !types.includes(type)) return false;
  if (pattern.startsWith("*")) return name.endsWith(pattern.slice(1));
  return pattern.endsWith(".*") ? `${name}.`.startsWith(pattern.slice(0, -1)) : name === pattern;
}
