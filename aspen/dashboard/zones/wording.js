// Formatting of dates and of the node's messages for the zone pages.

import { aside, badge, h } from "../dom.js";
import { stripDot, summaryOf, toSentence } from "../format.js";
import { isReverseZone } from "./hosts.js";
import { toUnicode } from "./records/names.js";

const NOTIFIED_FINDINGS = 3;

/** The domains that are reserved or commonly used for private networks (RFC 6762, RFC 8375). */
const PRIVATE_DOMAIN = /(^|\.)(corp|home|home\.arpa|internal|intranet|lan|local|localdomain|private)\.?$/i;

/**
 * Return true if no registrar delegates a zone. A query ACL doesn't count: a hidden primary has one too.
 * @param {{name: string, settings: {views: string[]}}} zone
 */
export function isPrivateZone({ name, settings }) {
  return settings.views.length > 0 || PRIVATE_DOMAIN.test(name);
}

export function delegationTitle(zone) {
  return isReverseZone(zone.name) || isPrivateZone(zone) ? "Delegation" : "Registrar setup";
}

/** Adapt advice to a zone that has no registrar. A reverse zone has the provider of its addresses instead. */
export function wordedFor(zone, text) {
  if (isPrivateZone(zone)) return text.replace("registrar", "parent zone or resolver");
  return isReverseZone(zone.name) ? text.replace("registrar", "address provider") : text;
}

/** Format a zone's name. An internationalized name also gets its xn-- form, because letters can look alike. */
export function zoneLabel(name) {
  const ascii = stripDot(name);
  return toUnicode(ascii) === ascii ? ascii : `${toUnicode(ascii)} (${ascii})`;
}

/** Render the xn-- form of an internationalized name, to follow its Unicode form. Other names need none. */
export function asciiAside(name) {
  return toUnicode(name) !== name && aside(stripDot(name));
}

/**
 * Return the arguments of `notify` that confirm a change, together with the first findings in its response.
 * A warning about a setting is left out, because the Settings tab always shows it.
 */
export function withFindings(text, { warnings = [] }, options = {}) {
  const findings = warnings.filter(({ setting }) => !setting);
  const more = findings.length > NOTIFIED_FINDINGS ? ["“Check zone” may list more."] : [];
  const sentences = [text, ...findings.slice(0, NOTIFIED_FINDINGS).map(findingSentence), ...more];
  return [sentences.join(" "), { ...options, kind: findings.length ? "warn" : "well" }];
}

/** Return the warnings in the answer of a dry run, except those that its zone check lists too. */
export function furtherWarnings({ answer, check }) {
  const listed = (check?.findings ?? []).flatMap(({ name, type, reason }) => [
    reason,
    `${name}${type && ` ${type}`}: ${reason}`,
  ]);
  return (answer.warnings ?? []).filter(({ line, reason }) => line || !listed.includes(reason));
}

/** Return the text of a finding or remark as a sentence, after the record data that it concerns, if any. */
export function findingSentence(finding) {
  return toSentence(finding.data ? `${finding.data}: ${finding.summary}` : summaryOf(finding));
}

export function formatDay(ms) {
  const year = new Date(ms).getFullYear() === new Date().getFullYear() ? undefined : "numeric";
  return new Date(ms).toLocaleDateString("en-GB", { day: "numeric", month: "long", year });
}

/** Format a time, as in "today at 13:47" or "11 January at 09:00". */
export function formatRelativeTime(ms) {
  const isDay = (offsetDays) => formatDay(Date.now() + offsetDays * 86_400_000) === formatDay(ms);
  const relativeDay = ["yesterday", "today", "tomorrow"].find((_, index) => isDay(index - 1));
  const time = new Date(ms).toLocaleTimeString("en-GB", { timeStyle: "short" });
  return `${relativeDay ?? formatDay(ms)} at ${time}`;
}

/** Render a highlighted box with a badge and optional details. */
export function callout(kind, title, ...more) {
  return h("p", { class: "callout" }, badge(kind, title), " ", more);
}

/** Return a warning badge if the zone accepts unsigned updates from any address. */
export function openUpdatesBadge({ warnings }) {
  const isOpen = warnings.some(({ rule }) => rule === "open-updates");
  return isOpen && badge("bad", "open to unsigned updates");
}
