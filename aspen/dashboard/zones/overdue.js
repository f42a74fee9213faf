// Warns about failing ALIAS records and overdue background work, with the node's reasons.
// Zones are queried only while the node's health reports one of the two.

import { json } from "../api.js";
import { keepCurrent } from "../current.js";
import { h, note, redraw } from "../dom.js";
import { pluralize, stripDot, summaryOf, toSentence } from "../format.js";
import { live } from "../live.js";
import { zoneRoute } from "./hosts.js";
import { callout } from "./wording.js";

/** @typedef {{name: string, status: string, reason: string}} HealthCheck */
/** @typedef {{name: string, rule: string, reason: string, summary: string | undefined}} Finding */
/** @typedef {{title: string, reason: string}} Warning */

const MAX_WARNINGS = 5;
const MAX_ZONES = 10;
/** @type {Record<string, string>} */
const TITLES = {
  address_checks: "Addresses may not fail over.",
  aliases: "An ALIAS is failing.",
  background_work: "Background work is overdue.",
};

/** @param {string[]} names */
function failingChecks(names) {
  const health = /** @type {{checks: HealthCheck[]} | null} */ (live.health);
  return (health?.checks ?? []).filter(({ name, status }) => names.includes(name) && status !== "healthy");
}

/** @param {string[]} names */
function healthWarnings(names) {
  return failingChecks(names).map(({ name, reason }) => ({ title: TITLES[name], reason }));
}

/**
 * @param {string} zone
 * @param {AbortSignal} signal
 * @returns {Promise<Finding[]>}
 */
async function readFindings(zone, signal) {
  if (!failingChecks(["aliases", "background_work"]).length) return [];
  const report = await json(zoneRoute(zone, "/check?overdue=true&consistency=stale"), { signal });
  return report.findings;
}

/** @param {Finding} finding */
function findingWarning(finding) {
  const isAlias = finding.rule === "alias-failing";
  const title = isAlias ? `${stripDot(finding.name)} may have outdated addresses.` : TITLES.background_work;
  return { title, reason: summaryOf(finding) };
}

/** @param {string} reason */
function reasonSentence(reason) {
  return toSentence(reason).replace(/`([^`]*)`/g, "“$1”");
}

/** @param {Warning[]} warnings */
function render(warnings) {
  const omitted = warnings.length - MAX_WARNINGS;
  return [
    warnings
      .slice(0, MAX_WARNINGS)
      .map(({ title, reason }) => callout("warn", title, reasonSentence(reason))),
    omitted > 0 && note(`The zone check has at least ${pluralize(omitted, "more warning")}.`),
  ];
}

/**
 * Return an element that shows the result of `load`, and is updated after each poll.
 * @param {() => Promise<Warning[]>} load
 * @param {AbortSignal} signal
 */
function liveWarnings(load, signal) {
  const element = h("div", { class: "overdue", "aria-live": "polite" });
  keepCurrent(element, {
    what: "the warnings",
    read: () => load().catch(() => healthWarnings(Object.keys(TITLES))),
    draw: (warnings) => redraw(element, warnings, () => render(warnings)),
    signal,
  });
  return element;
}

/** @param {AbortSignal} signal */
export function clusterWarnings(signal) {
  return liveWarnings(async () => healthWarnings(Object.keys(TITLES)), signal);
}

/**
 * @param {string} zone
 * @param {AbortSignal} signal
 */
export function zoneWarnings(zone, signal) {
  return liveWarnings(async () => (await readFindings(zone, signal)).map(findingWarning), signal);
}

/**
 * @param {() => {zone: string, name: string}[]} readAliases Returns the names that follow a service.
 * @param {AbortSignal} signal
 */
export function serviceWarnings(readAliases, signal) {
  const load = async () => {
    const aliases = readAliases();
    const zones = [...new Set(aliases.map(({ zone }) => zone))];
    // If there are too many zones to query, the health check stands in for the remaining ones.
    const checks = zones.length > MAX_ZONES ? Object.keys(TITLES) : ["address_checks", "background_work"];
    const warnings = healthWarnings(checks);
    for (const zone of zones.slice(0, MAX_ZONES)) {
      const names = new Set(aliases.filter((alias) => alias.zone === zone).map(({ name }) => name));
      const findings = await readFindings(zone, signal);
      const failing = findings.filter(({ name, rule }) => rule === "alias-failing" && names.has(name));
      warnings.push(...failing.map(findingWarning));
    }
    return warnings;
  };
  return liveWarnings(load, signal);
}
