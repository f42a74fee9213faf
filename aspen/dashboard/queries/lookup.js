// The Lookup tab, which shows the answer that a client gets, and why. The question is in the URL.

import { get, json } from "../api.js";
import { memberName } from "../cluster/changes.js";
import {
  announce,
  aside,
  badge,
  emptyState,
  errorState,
  h,
  loadingState,
  note,
  show,
  table,
} from "../dom.js";
import { withQuery } from "../filters.js";
import { field, fieldError, form, input, select } from "../form.js";
import { stripDot, visibleText } from "../format.js";
import { live } from "../live.js";
import { mayRead } from "../rights.js";
import { reverseName } from "../zones/addresses.js";
import { addressType, asciiName, isReverseZone, zonePage, zoneRoute } from "../zones/hosts.js";
import { formatTtl } from "../zones/records/values.js";
import { callout, zoneLabel } from "../zones/wording.js";
import { LIVE_PAGE, mayReadQueries } from "./selection.js";

/** @typedef {{kind: string, name: string, subject: string, text: string}} Step */
/** @typedef {{name: string, type: number, data: string, TTL: number}} AnswerRecord */

export const LOOKUP_PAGE = "#/queries/lookup";

const AUTOMATIC = "Automatic";
/** The record types to offer, with their numbers, by which the response identifies them. */
const TYPES = {
  A: 1,
  AAAA: 28,
  CNAME: 5,
  MX: 15,
  TXT: 16,
  SRV: 33,
  PTR: 12,
  NS: 2,
  SOA: 6,
  HTTPS: 65,
  CAA: 257,
  TLSA: 52,
  SVCB: 64,
  DNAME: 39,
  DS: 43,
  DNSKEY: 48,
};
/** Clients can send these types, but they aren't answered by a lookup. */
const META_TYPES = ["AXFR", "IXFR", "TKEY", "TSIG", "OPT", "NXNAME", "MAILA", "MAILB", "TYPE0"];
const TYPE_NAMES = new Map(Object.entries(TYPES).map(([name, number]) => [number, name]));
/** @type {Record<number, [kind: string, title: string]>} */
const WITHOUT_RECORDS = {
  0: ["off", "The answer has no records of this type."],
  2: ["bad", "The query fails (SERVFAIL)."],
  3: ["warn", "The name doesn’t exist (NXDOMAIN)."],
  5: ["warn", "The query is refused (REFUSED)."],
};
/** The response codes that a lookup can return, by number. */
const RCODES = ["NOERROR", "FORMERR", "SERVFAIL", "NXDOMAIN", "NOTIMP", "REFUSED", "YXDOMAIN"];
/** Finds the service in `web.service.ORIGIN`, `TAG.web.service.ORIGIN` and `_web._tcp.service.ORIGIN`. */
const SERVICE_NAME = /(?:^_([\w-]+)\._[^.]+|(?:^|\.)([\w-]+))\.service\./;
const COLUMNS = [["Name", "mono"], ["Type"], ["Value", "mono wrap"], ["TTL", "minor"]];
/** @type {Record<string, string>} */
const ASSUMPTIONS = {
  example: "The lists don’t record everyone who asked, so this client is an example.",
  self: "That is your browser’s address, as the node sees it.",
  network: "Client addresses are shortened, so this is the answer for the first address of the network.",
};

export const mayLookUp = () => mayRead("zone", "*");

/**
 * Render a queried name, as a link to its explanation if the user may open that. It stays in ASCII, because
 * anybody can query a name that looks like another.
 * @param {string} name
 * @param {{client?: string, type?: string, rcode?: string, assumed?: string}} question
 */
export function nameLink(name, { client = "", type, rcode, assumed }) {
  const text = visibleText(stripDot(name));
  if (!mayLookUp() || META_TYPES.includes(type ?? "")) return text;
  const [address, prefixLength] = client.split("/");
  const question = {
    name,
    type,
    rcode,
    client: address,
    assumed: address && (assumed ?? (prefixLength && "network")),
  };
  return h("a", { href: withQuery(LOOKUP_PAGE, question) }, text);
}

/**
 * Choose the type that a name is meant for, by the conventions for labels with an underscore (RFC 8552).
 * @param {string} name
 */
function likelyType(name) {
  if (isReverseZone(name)) return "PTR";
  if (/^_\d+\._(tcp|udp)\./.test(name)) return "TLSA";
  if (/^_[^.]+\._(tcp|udp|tls)\./.test(name)) return "SRV";
  return /^_|\._domainkey\./.test(name) ? "TXT" : "A";
}

/** Name the member that has answered, because another one may have other resolvers. */
function localMemberName() {
  const status = /** @type {{node_id: number, members: {node_id: number}[]} | null} */ (live.status);
  const member = status?.members.find((each) => each.node_id === status.node_id);
  return member ? memberName(member) : "this node";
}

/**
 * @param {string} address
 * @param {{view: string, network: string}[]} views
 */
function describeViews(address, views) {
  if (!views.length) return `${address} is in no view.`;
  const [first, ...others] = views.map(({ view, network }) => `${view} (${network})`);
  const fallback = others.length
    ? ` For zones without a variant there, it gets ${others.join(", then ")}.`
    : "";
  return `${address} is in the view ${first}.${fallback}`;
}

/** @param {{Status: number, Answer?: AnswerRecord[]}} response */
function answer({ Status: status, Answer: records = [] }) {
  const [kind, title] = WITHOUT_RECORDS[status] ?? ["bad", `The query fails with response code ${status}.`];
  const rows = records.map(({ name, type, data, TTL: ttl }) => [
    zoneLabel(name),
    TYPE_NAMES.get(type) ?? `TYPE${type}`,
    visibleText(data),
    formatTtl(ttl),
  ]);
  return [
    (status !== 0 || !rows.length) && h("p", { class: "callout" }, badge(kind, title)),
    rows.length > 0 && table("Answer", COLUMNS, rows),
  ];
}

/**
 * Warn if the lookup doesn't reproduce the response code of the row that has led here.
 * @param {string | null} recorded
 * @param {number} status
 */
function mismatchWarning(recorded, status) {
  const current = RCODES[status] ?? String(status);
  if (!recorded || recorded === current) return null;
  return callout(
    "warn",
    `The recorded answer was ${visibleText(recorded)}, but this lookup gets ${current}.`,
    "The client, type or node may differ, or something has changed since then.",
  );
}

/**
 * Return a link to a step's zone, unless it isn't stored, as is usual for a pkarr origin.
 * @param {Step} step
 * @param {AbortSignal} signal
 */
async function zoneLink({ kind, name, subject }, signal) {
  const { ok } = await get(`${zoneRoute(subject)}?consistency=stale`, { signal, allowedStatuses: [404] });
  return ok && h("a", { href: withQuery(zonePage(subject), { q: name }) }, `Open ${kind}`);
}

/**
 * Say which of a service's instances are left out of DNS. The steps don't, because that needs a permission.
 * @param {string} name
 * @param {AbortSignal} signal
 */
async function serviceDetails(name, signal) {
  const [, rfc2782Label, label] = SERVICE_NAME.exec(name) ?? [];
  const service = rfc2782Label ?? label;
  if (!service || !mayRead("service", service)) return false;
  const options = { signal, allowedStatuses: [400, 404] };
  /** @type {{instances?: {passing: boolean, drained: boolean, health: string}[]}} */
  const { instances = [] } = await json(`/v1/services/${service}?consistency=stale`, options);
  if (!instances.length) return `(${service} has no instances)`;
  const states = instances.map(({ passing, drained, health }) => {
    if (passing) return "in DNS";
    if (drained) return "drained";
    return health === "passing" ? "on standby" : health;
  });
  const counts = [...new Set(states)].map(
    (state) => `${states.filter((each) => each === state).length} ${state}`,
  );
  const link = h("a", { href: withQuery("#/services", { q: service }) }, "Open service");
  return [`(instances of ${service}: ${counts.join(", ")}) `, link];
}

/**
 * @param {Step} step
 * @param {AbortSignal} signal
 */
async function stepItem(step, signal) {
  const { kind, name, text } = step;
  return h(
    "li",
    null,
    visibleText(text),
    " ",
    kind === "rule" && h("a", { href: "#/zones/forwarding" }, "Open rules"),
    ["zone", "variant"].includes(kind) && (await zoneLink(step, signal)),
    kind === "service" && (await serviceDetails(name, signal)),
  );
}

/**
 * @param {{name: string, type: string, client: string}} question
 * @param {(hash: string) => void} go
 */
function questionForm(question, go) {
  const name = input({ class: "mono", placeholder: "www.example.com", value: question.name });
  const type = select([...new Set([AUTOMATIC, ...Object.keys(TYPES), question.type || AUTOMATIC])]);
  type.value = question.type || AUTOMATIC;
  const address = input({ class: "mono", placeholder: "This browser", value: question.client });
  const run = async () => {
    const client = address.value.trim();
    if (!name.value.trim()) throw fieldError(name, "Enter a domain name or an IP address");
    if (client && !addressType(client)) throw fieldError(address, "Enter an IPv4 or IPv6 address");
    const entered = name.value === question.name ? question.name : asciiName(name.value);
    const isAutomatic = type.value === AUTOMATIC || addressType(entered);
    go(withQuery(LOOKUP_PAGE, { name: entered, type: isAutomatic ? "" : type.value, client }));
  };
  const fields = [
    field("Domain name or IP address", name),
    field("Type", type),
    field("Client address", address),
  ];
  const element = form(fields, h("button", { class: "primary" }, "Look up"), run);
  element.className = "lookup-question";
  return element;
}

/**
 * @param {HTMLElement} root
 * @param {import("./page.js").Context} context
 */
export async function mount(root, { signal, query, go }) {
  const entered = {
    name: query.get("name") ?? "",
    type: query.get("type") ?? "",
    client: query.get("client") ?? "",
  };
  const name = addressType(entered.name) ? reverseName(entered.name) : entered.name;
  const type = entered.type || likelyType(name.toLowerCase());
  const purpose = "See the answer that a client gets, and where it comes from.";
  const result = h("div", null, name ? loadingState() : emptyState("Look up a name", purpose));
  show(root, questionForm(entered, go), result);
  if (!name) return;
  try {
    const route = withQuery("/v1/query-as", { address: entered.client || "self", name, type });
    const { address, has_views: hasViews, views, response, steps: allSteps } = await json(route, { signal });
    const steps = /** @type {Step[]} */ (allSteps).filter(({ kind }) => hasViews || kind !== "view");
    const client = hasViews ? describeViews(address, views) : `The client is ${address}.`;
    const title = h("h2", null, "Answer", aside(`type ${type}, from ${localMemberName()}`));
    const assumption = ASSUMPTIONS[entered.client ? (query.get("assumed") ?? "") : "self"];
    const watchLink = mayReadQueries() && h("a", { href: withQuery(LIVE_PAGE, { name }) }, "Watch who asks");
    const items = await Promise.all(steps.map((step) => stepItem(step, signal)));
    const stepList = h("ol", { class: "lookup-steps", "aria-label": "Steps" }, items);
    show(
      result,
      mismatchWarning(query.get("rcode"), response.Status),
      h("section", null, title, answer(response)),
      note(client, " ", assumption, " ", watchLink),
      steps.length > 0 && h("section", null, h("h2", null, "How the answer was found"), stepList),
    );
    announce(result.textContent);
  } catch (error) {
    show(
      result,
      errorState("Could not look up this name", error, () => go(location.hash)),
    );
  }
}
