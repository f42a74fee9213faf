// The state of the names in a zone that are an ALIAS of a service. A token sees it only for the services that
// it may read.

import { json } from "../../api.js";
import { badge, h, note } from "../../dom.js";
import { pluralize, stripDot } from "../../format.js";
import { live } from "../../live.js";
import { identity, mayRead } from "../../rights.js";
import { checkPage, offerToEndUnusedCheck } from "../../services/check_changes.js";
import { callout } from "../wording.js";
import { toUnicode } from "./names.js";

const SERVICES_PER_POLL = 20; // If a zone follows more services, they take turns.
const MAX_WARNINGS = 5;
/** `[ID.id. | TAG.]SERVICE.service.ORIGIN`, as in aspen/dns/answer/service_names.py. */
const SERVICE_NAME =
  /^(?:(?<id>[^.]+)\.id\.|(?<tag>.+?)\.)??(?<service>[a-z0-9][a-z0-9_-]*)\.service\.(?<origin>.*)$/;

/**
 * @typedef {{name: string, target: string, addresses: string[]}} Alias
 * @typedef {{name: string, service: string, href: string, kind: string, text: string, failing: string[]}} State
 * @typedef {object} Instance
 * @property {string} id
 * @property {string[]} addresses
 * @property {string[]} tags
 * @property {string} health
 * @property {boolean} passing True if the instance is in DNS.
 * @property {boolean} drained
 * @property {number} lease A checked address has none.
 */

/** @param {{target: string}} alias */
const parseTarget = ({ target }) => SERVICE_NAME.exec(target.toLowerCase())?.groups ?? {};

/**
 * An ID that isn't a host name label has a derived one, which ends with a digest. This ignores the digest.
 * @param {Instance} instance
 * @param {string} label
 */
function hasLabel({ id }, label) {
  const stem = /^(.*-)[0-9a-f]{10}$/.exec(label)?.[1];
  return id === label || (stem !== undefined && `${id}-`.replace(/[^a-z0-9]+/g, "-").endsWith(stem));
}

/**
 * Tell this cluster's service from one of the same name elsewhere, such as `web.service.consul`.
 * @param {Alias} alias
 * @param {Instance[] | null} instances
 */
function isOwnService(alias, instances) {
  const status = /** @type {{dns?: {origins: string[]}} | null} */ (live.status);
  const origins = status?.dns?.origins;
  if (origins) return origins.map(stripDot).includes(stripDot(parseTarget(alias).origin || "."));
  // This token can't read the cluster's origins.
  const addresses = new Set(instances?.flatMap((instance) => instance.addresses));
  return addresses.size > 0 && alias.addresses.every((address) => addresses.has(address));
}

/**
 * Return the kind and text of a badge for these instances, and the addresses that fail.
 * @param {Instance[] | undefined} instances
 */
function describe(instances) {
  if (!instances) return { kind: "warn", text: "state unknown", failing: [] };
  /** @param {string} health */
  const withHealth = (health) => instances.filter((item) => item.health === health && !item.drained);
  const healthy = withHealth("passing");
  const failing = withHealth("failing").flatMap(({ addresses }) => addresses);
  if (!healthy.length && !failing.length && withHealth("pending").length)
    return { kind: "off", text: "waiting for results", failing };
  if (!healthy.length) return { kind: "bad", text: "nothing passes", failing };
  if (healthy.some(({ passing, tags, lease }) => passing && !lease && tags.includes("backup")))
    return { kind: "warn", text: "failed over to the backup", failing };
  const text = `${healthy.length} of ${instances.length} passing`;
  return { kind: failing.length ? "warn" : "well", text, failing };
}

/** Follows the services of a draft's saved ALIAS records, and emits `change` when their state does. */
export class FailoverNames extends EventTarget {
  /** @type {Map<string, State>} */
  states = new Map();
  /** @type {Map<string, Instance[] | null>} By service. It is null if the request failed. */
  #instances = new Map();
  /** @type {string[]} The services that have yet to be read in this round. */
  #queue = [];

  /** @param {{aliases: Map<string, Alias>, signal: AbortSignal}} draft */
  constructor(draft) {
    super();
    this.draft = draft;
  }

  async poll() {
    const aliases = [...this.draft.aliases.values()].filter(
      (alias) => parseTarget(alias).service && mayRead("service", parseTarget(alias).service),
    );
    if (!this.#queue.length) this.#queue = [...new Set(aliases.map((alias) => parseTarget(alias).service))];
    await Promise.all(this.#queue.splice(0, SERVICES_PER_POLL).map((service) => this.#read(service)));
    const states = aliases.flatMap((alias) => this.#stateOf(alias) ?? []);
    const isUnchanged = JSON.stringify(states) === JSON.stringify([...this.states.values()]);
    if (isUnchanged || this.draft.signal.aborted) return;
    this.states = new Map(states.map((state) => [state.name, state]));
    this.dispatchEvent(new Event("change"));
  }

  /** @param {string} service */
  async #read(service) {
    const { signal } = this.draft;
    const response = await json(`/v1/services/${service}?consistency=stale`, { signal }).catch(() => null);
    this.#instances.set(service, response && response.instances);
  }

  /** @param {Alias} alias */
  #stateOf(alias) {
    const { service, id, tag } = parseTarget(alias);
    const instances = this.#instances.get(service);
    if (instances === undefined || !isOwnService(alias, instances)) return null;
    const selected = instances?.filter(
      (item) => (!id || hasLabel(item, id)) && (!tag || item.tags.some((each) => each.toLowerCase() === tag)),
    );
    const hasCheckPage = identity.admin && instances?.some(({ lease }) => !lease);
    const href = hasCheckPage ? checkPage(service) : `#/services?q=${service}`;
    return { name: alias.name, service, href, ...describe(selected) };
  }

  /** The states that need attention, worst first. */
  get problems() {
    const states = [...this.states.values()];
    return ["bad", "warn"].flatMap((kind) => states.filter((state) => state.kind === kind));
  }

  /** Return a badge for the zone's header, if any name needs attention. */
  badge() {
    const { problems } = this;
    const down = problems.filter(({ kind }) => kind === "bad");
    if (down.length) return badge("bad", `${pluralize(down.length, "name")} down`);
    return problems.length > 0 && badge("warn", `${pluralize(problems.length, "name")} degraded`);
  }

  warnings() {
    const { problems } = this;
    /** @param {State} state */
    const warning = ({ name, service, href, kind, text }) => {
      const link = h("a", { href, "data-key": name }, `Show the service ${service}`);
      return callout(kind, `${toUnicode(stripDot(name))}: ${text}.`, link);
    };
    const omitted = problems.length - MAX_WARNINGS;
    return [
      problems.slice(0, MAX_WARNINGS).map(warning),
      omitted > 0 && note(`To see ${pluralize(omitted, "more name")}, filter by the type ALIAS.`),
    ];
  }
}

/**
 * After a change has replaced these RRsets, offer to end each health check that has lost its last ALIAS.
 * @param {{type: string, data: string[]}[]} oldRrsets
 */
export async function offerToEndChecks(oldRrsets) {
  if (!identity.admin) return;
  const targets = oldRrsets.filter(({ type }) => type === "ALIAS").flatMap(({ data }) => data);
  const aliases = targets.map((target) => ({ name: "", target, addresses: [] }));
  const own = aliases.filter((alias) => parseTarget(alias).service && isOwnService(alias, null));
  for (const service of new Set(own.map((alias) => parseTarget(alias).service)))
    await offerToEndUnusedCheck(service);
}

/**
 * Render the addresses of an ALIAS, and its state if it has one.
 * @param {Alias} alias
 * @param {State} [state]
 */
export function aliasRemark({ addresses }, state) {
  return [
    state && h("div", null, badge(state.kind, state.text)),
    h("div", null, addresses.length ? `Answers with ${addresses.join(", ")}` : "No addresses"),
    state && state.failing.length > 0 && h("div", null, `Failing: ${state.failing.join(", ")}`),
  ];
}
