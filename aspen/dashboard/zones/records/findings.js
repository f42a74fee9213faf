// Shows the findings of the zone check, with buttons for those that the dashboard can fix.

import { json } from "../../api.js";
import { button } from "../../changes.js";
import { dialog } from "../../dialog.js";
import { badge, h, note } from "../../dom.js";
import { pluralize, stripDot, summaryOf, toSentence } from "../../format.js";
import { zoneRoute } from "../hosts.js";
import { fullName } from "../views/names.js";
import { findingSentence } from "../wording.js";
import { displayNameIn } from "./names.js";

const INITIAL_WARNINGS = 4;
const CHECK_TIMEOUT_MS = 600_000;
const NEEDS_ADDRESS = { MX: "receive mail", NS: "answer queries", SRV: "be reached" };

const lacksAddress = ({ rule, type, target }) => rule === "no-address" && target && type in NEEDS_ADDRESS;

/** Return the text of a finding. `zone` is a zone object. */
export function findingText(zone, finding) {
  const { name, type, rule } = finding;
  const owner = displayNameIn(zone, name);
  const target = stripDot(finding.target ?? "");
  if (rule === "missing-dot" && target && type !== "HTTPS" && type !== "SVCB")
    return `${owner} points to ${target}, which doesn’t exist.`;
  if (lacksAddress(finding)) return `${target} has no address record, so it can’t ${NEEDS_ADDRESS[type]}.`;
  // The node quotes a text in zone file syntax, which would double its backslashes. The diff shows it anyway.
  const explanation = type === "TXT" ? toSentence(summaryOf(finding)) : findingSentence(finding);
  return `${owner}${type && ` ${type}`}: ${explanation.replace(/`([^`]*)`/g, "“$1”")}`;
}

function applyFix(draft, { name, type, fix: { remove, add = [] } }) {
  draft.emit("close");
  const set = draft.get({ name, type });
  const replacements = [...add];
  const data = set.data.map((item) => (remove.includes(item) ? (replacements.shift() ?? null) : item));
  draft.put(set, { data: [...data, ...replacements] });
  draft.persist();
}

/**
 * Return a finding of a dry run as a warning, `[text, label of the fix, fix, kind]`. `add({name, type})` opens
 * an editor for a new record, and is falsy if there is none.
 */
export function toWarning(draft, finding, add) {
  const { level, fix } = finding;
  const text = findingText(draft.zone, finding);
  const kind = level === "problem" ? "bad" : "warn";
  if (fix && draft.mayChange(finding) && draft.get(finding).data.includes(fix.remove[0]))
    return [text, fix.label, () => applyFix(draft, finding), kind];
  const address = lacksAddress(finding) && { name: finding.target.toLowerCase(), type: "A" };
  const mayAdd = address && add && draft.mayChange(address);
  return [text, mayAdd && "Add address record", () => add(address), kind];
}

/** Render warnings. If there are many, the later ones are folded away. */
export function warningList(warnings) {
  const render = ([text, label, fix, kind = "warn"]) =>
    note(badge(kind, text), " ", label && button(label, fix, { class: "plain" }));
  const others = warnings.slice(INITIAL_WARNINGS);
  const summary = h("summary", null, pluralize(others.length, "more warning"));
  return [
    warnings.slice(0, INITIAL_WARNINGS).map(render),
    others.length > 0 && h("details", null, summary, others.map(render)),
  ];
}

/** Check the saved records of a zone or variant, and show the result. */
export async function showZoneCheck(zone) {
  const report = await json(zoneRoute(fullName(zone), "/check"), { timeoutMs: CHECK_TIMEOUT_MS });
  const { findings, more, unchecked_variants: variants } = report;
  const render = (finding) =>
    note(badge(finding.level === "problem" ? "bad" : "warn", findingText(zone, finding)));
  const content = [
    findings.length ? findings.map(render) : h("p", null, badge("well", "The check found nothing wrong.")),
    more > 0 && note(`And ${pluralize(more, "more finding")}.`),
    variants && note(`This check doesn’t include ${variants.join(", ")}. Select a view to check its variant.`),
  ];
  await dialog("Zone check", content, { wide: true });
}
