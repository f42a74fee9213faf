// The list of the cluster's problems, as the overview and the Members tab show it.

import { send } from "../api.js";
import { dialog } from "../dialog.js";
import { badge, h, loadingState, note, update } from "../dom.js";
import { withQuery } from "../filters.js";
import { pluralize, toSentence, visibleText } from "../format.js";
import { live } from "../live.js";
import { badgeKind, clusterProblems } from "../problems.js";
import { identity, mayRead, mayWrite } from "../rights.js";
import { zonePage } from "../zones/hosts.js";
import { formatRelativeTime } from "../zones/wording.js";

/** @typedef {import("../problems.js").Problem} Problem */
/** @typedef {import("../problems.js").ProblemList} ProblemList */

const MAX_UNFOLDED = 5;
const SETTINGS_CODES = ["settings_differ", "setting_unusable", "restart_pending"];

/** The problems that an administrator can end by vouching for the node. */
const OVERRIDES = [
  {
    code: "clock_unconfirmed",
    title: "Confirm this node's clock",
    warning: "Confirm only if the clock is right. Otherwise, signed zones will get expired signatures.",
    action: "Confirm clock",
    run: () => send("POST", "/v1/cluster/confirm-clock", {}),
  },
  {
    code: "store_damaged",
    title: "Accept this node's damaged data",
    warning: "Accept it only if you have no good backup. Wrong data stays wrong, and goes into new backups.",
    action: "Accept data",
    run: () => send("POST", "/v1/cluster/accept-damage"),
  },
];

/**
 * Return the page of a problem's subject, if the user may open it. The name is empty if it is hidden.
 * @param {Problem} problem
 * @returns {[text: string, href: string] | false}
 */
function subjectPage({ code, subject: { kind, name } }) {
  if (SETTINGS_CODES.includes(code) && mayRead("admin")) return ["Open settings", "#/cluster/settings"];
  const zoneTab = code.startsWith("dnssec_") ? "/signing" : "";
  switch (kind) {
    case "zone":
      return name !== "" && mayRead("zone", name) && ["Open zone", zonePage(name, zoneTab)];
    case "service":
      return mayRead("service", name) && ["Open service", withQuery("#/services", { q: name })];
    case "rule":
      return mayRead("zone", "*") && ["Open rules", "#/zones/forwarding"];
    case "destination":
      return mayRead("admin") && ["Open notifications", "#/cluster/notifications"];
    default:
      return mayRead("cluster") && ["Open members", "#/cluster"];
  }
}

/**
 * Render the node's text, in which commands are between backticks.
 * @param {string} text
 */
export function withCode(text) {
  /** @type {string[]} */
  const parts = visibleText(text).split(/`([^`]+)`/);
  return parts.map((part, index) => (index % 2 ? h("code", null, part) : part));
}

/**
 * Return the button for a problem's override. It can reach only the node that serves the dashboard.
 * @param {Problem} problem
 */
function overrideButton({ code, members }) {
  const override = OVERRIDES.find((each) => each.code === code);
  const status = /** @type {{node_id: number} | null} */ (live.status);
  const isOwn = members.some((member) => member.node_id === status?.node_id);
  if (!override || !isOwn || !mayWrite("admin")) return false;
  const { title, warning, action, run } = override;
  const onclick = () => dialog(title, h("p", null, warning), { action, danger: true, run });
  return h("p", null, h("button", { type: "button", onclick }, `${action}…`));
}

/** @param {Problem} problem */
function problemItem(problem) {
  const { code, severity, subject, summary, remedy } = problem;
  const [text, href] = subjectPage(problem) || [];
  const since = `${severity === "critical" ? "Critical" : "Warning"} since ${formatRelativeTime(problem.since_ms)}`;
  const headline = badge(badgeKind(problem), h("strong", null, withCode(summary)));
  return h(
    "li",
    { class: "callout", "data-code": code, "data-subject": subject.name },
    h("div", null, h("p", null, headline), h("p", null, withCode(remedy)), overrideButton(problem)),
    h("p", { class: "state" }, since, href && href !== location.hash && h("a", { href }, text)),
  );
}

/**
 * @param {string} kind
 * @param {string} title
 * @param {string} details
 */
function verdictItem(kind, title, details) {
  return h("li", { class: "callout" }, h("p", null, badge(kind, h("strong", null, title)), " ", details));
}

/** @param {HTMLElement[]} items */
const itemList = (items, label = "Needs attention") =>
  h("ul", { class: "attention", "aria-label": label }, items);

function render() {
  const { list, error } = clusterProblems;
  if (error)
    return itemList([verdictItem("bad", "The cluster’s state is unknown.", toSentence(error.message))]);
  if (!list) return loadingState();
  const gaps = list.is_filtered && `This covers only what the ${identity.principal} may read.`;
  if (!list.problems.length) {
    const verdict = gaps
      ? verdictItem("off", "No problems were found.", gaps)
      : verdictItem("well", "Nothing needs attention.", "No member reports a problem.");
    return itemList([verdict]);
  }
  const items = list.problems.map(problemItem);
  const folded = items.splice(MAX_UNFOLDED);
  const more = h("summary", null, pluralize(folded.length, "more problem"));
  return [
    itemList(items),
    folded.length > 0 && h("details", null, more, itemList(folded, "More problems")),
    gaps !== "" && note(gaps),
  ];
}

/** @param {AbortSignal} signal */
export function attentionList(signal) {
  const element = h("div", { class: "problem-list" });
  clusterProblems.subscribe(() => update(element, render()), signal);
  return element;
}
