// The list of what needs attention. It shows what the header polls anyway, so it sends no requests, however
// many zones there are.

import { isCurrent, memberName } from "../cluster/changes.js";
import { badge, h, loadingState, note, update } from "../dom.js";
import { formatCount, pluralize, toSentence, visibleText } from "../format.js";
import { live } from "../live.js";
import { identity, mayRead, readableResources } from "../rights.js";
import { serviceFailures } from "../services/failures.js";
import { zonePage } from "../zones/hosts.js";
import { reasonSentence, TITLES } from "../zones/overdue.js";
import { zoneLabel } from "../zones/wording.js";

/** @typedef {[text: string, href: string]} Link */
/** @typedef {{kind: string, title: string, details: string, links: Link[]}} Problem */
/** @typedef {{name: string, status: string, reason: string, zones?: string[]}} HealthCheck */
/** @typedef {{reachable: boolean, disk_fault: string, diverged: boolean, currency: string}} Member */

const MAX_SERVICES = 5;
const MAX_ADDRESSES = 3;
/** @type {Record<string, [...Link, mayOpen: () => boolean]>} */
const PAGES = {
  zones: ["Open zones", "#/zones", () => readableResources("zone").length > 0],
  forwarding: ["Open rules", "#/zones/forwarding", () => mayRead("zone", "*")],
  services: ["Open services", "#/services", () => readableResources("service").length > 0],
  members: ["Open members", "#/cluster", () => mayRead("cluster")],
  node: ["Open node", "#/cluster/load", () => mayRead("cluster")],
};
/**
 * How to present a health check. If it names zones, the links lead to their `tab` instead of `page`.
 * @type {Record<string, {title: string, page: string, tab?: string}>}
 */
const CHECKS = {
  chains: { title: "Validators reject a zone.", page: "zones", tab: "/signing" },
  signatures: { title: "Signatures need renewing.", page: "zones", tab: "/signing" },
  followed: { title: "A secondary zone is out of date.", page: "zones" },
  catalogs: { title: "A catalog isn’t fully applied.", page: "zones" },
  aliases: { title: TITLES.aliases, page: "zones" },
  tasks: { title: TITLES.tasks, page: "node" },
  address_checks: { title: TITLES.address_checks, page: "services" },
  resolvers: { title: "A resolver is failing.", page: "node" },
  forward_rules: { title: "A forwarding rule is failing.", page: "forwarding" },
  leader: { title: "The cluster has no leader.", page: "members" },
  members: { title: "The cluster is short of members.", page: "members" },
  replica: { title: "This node is not current.", page: "members" },
  state: { title: "The members’ data differs.", page: "members" },
};

/**
 * @param {string} page
 * @returns {Link[]}
 */
function linksTo(page) {
  const [text, href, mayOpen] = PAGES[page];
  return mayOpen() ? [[text, href]] : [];
}

/**
 * @param {HealthCheck} check
 * @returns {Problem}
 */
function checkProblem({ name, status, reason, zones = [] }) {
  const { title = `This node’s check “${name}” is ${status}.`, page = "node", tab } = CHECKS[name] ?? {};
  const readable = zones.filter((zone) => mayRead("zone", zone));
  return {
    kind: status === "unhealthy" || name === "chains" ? "bad" : "warn",
    title,
    details: reasonSentence(reason),
    links: readable.length ? readable.map((zone) => [zoneLabel(zone), zonePage(zone, tab)]) : linksTo(page),
  };
}

/** @param {Member} member */
function describeFault({ reachable, disk_fault: diskFault, currency }) {
  if (diskFault) return `Its disk is ${diskFault}.`;
  return reachable ? `Its state is “${currency.replace("_", " ")}”.` : "It is unreachable.";
}

/** @returns {Problem[]} */
function clusterProblems() {
  const status = /** @type {{members: Member[], quorum_summary: string} | null} */ (live.status);
  const health = /** @type {{checks: HealthCheck[]} | null} */ (live.health);
  const members = (status?.members ?? [])
    .filter((member) => !isCurrent(member))
    .map((member) => ({
      kind: "warn",
      title: `The member ${memberName(member)} is not current.`,
      details: `${describeFault(member)} ${toSentence(status?.quorum_summary)}`,
      links: linksTo("members"),
    }));
  const checks = (health?.checks ?? [])
    .filter((check) => check.status !== "healthy")
    .filter((check) => check.name !== "members" || !members.length);
  return [...members, ...checks.map(checkProblem)];
}

/**
 * @param {import("../services/failures.js").Service} service
 * @returns {Problem}
 */
function serviceProblem({ name, healthy, failing }) {
  const omitted = failing.length - MAX_ADDRESSES;
  const more = omitted > 0 ? ` and ${formatCount(omitted)} more` : "";
  const passing = healthy ? `${pluralize(healthy, "server")} still passing` : "no server passing";
  return {
    kind: healthy ? "warn" : "bad",
    title: `The service ${name} ${healthy ? `has ${pluralize(failing.length, "failing server")}` : "is down"}.`,
    details: `The check fails for ${failing.slice(0, MAX_ADDRESSES).join(", ")}${more}, with ${passing}.`,
    links: [["Open service", `#/services?q=${encodeURIComponent(name)}`]],
  };
}

/** @returns {Problem[]} */
function serviceProblems() {
  const { services, error } = serviceFailures;
  const links = linksTo("services");
  if (error)
    return [
      { kind: "warn", title: "Could not read the services.", details: toSentence(error.message), links },
    ];
  const worstFirst = (services ?? []).toSorted((a, b) => a.healthy - b.healthy);
  const problems = worstFirst.slice(0, MAX_SERVICES).map(serviceProblem);
  const omitted = worstFirst.length - MAX_SERVICES;
  if (omitted > 0) {
    const title = `Servers are failing in ${pluralize(omitted, "more service")}.`;
    problems.push({ kind: "warn", title, details: "", links });
  }
  return problems;
}

/** Everybody sees the status of each health check, so only services can be hidden from the reader. */
function describeUnread() {
  if (mayRead("service")) return "";
  const which = readableResources("service").length ? "Other services" : "Services";
  return `${which} weren’t checked, because the ${identity.principal} may not read them.`;
}

/** @returns {Problem} */
function allClear() {
  const title = mayRead("service") ? "Nothing needs attention." : "The node’s health checks pass.";
  const details = describeUnread() || "The node’s health checks pass, and no server is failing.";
  return { kind: mayRead("service") ? "well" : "off", title, details, links: [] };
}

/** @param {Problem[]} problems */
function problemList(problems) {
  const items = problems.map(({ kind, title, details, links }) => {
    const anchors = links.map(([text, href]) => h("a", { href }, text));
    return h(
      "li",
      { class: "callout" },
      h("p", null, badge(kind, h("strong", null, visibleText(title))), " ", visibleText(details)),
      anchors.length > 0 && h("p", { class: "state" }, anchors),
    );
  });
  return h("ul", { class: "attention", "aria-label": "Needs attention" }, items);
}

function render() {
  if (live.error) {
    const details = "The node isn’t answering this page’s requests.";
    return problemList([{ kind: "bad", title: "The cluster’s state is unknown.", details, links: [] }]);
  }
  const problems = [...serviceProblems(), ...clusterProblems()];
  if (!problems.length) return serviceFailures.services ? problemList([allClear()]) : loadingState();
  problems.sort((a, b) => Number(b.kind === "bad") - Number(a.kind === "bad"));
  return [problemList(problems), !mayRead("service") && note(describeUnread())];
}

/** @param {AbortSignal} signal */
export function attentionList(signal) {
  const element = h("div");
  const draw = () => update(element, render());
  live.subscribe(draw, signal);
  serviceFailures.addEventListener("change", draw, { signal });
  return element;
}
