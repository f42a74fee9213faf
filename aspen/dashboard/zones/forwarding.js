// The Forwarding page, which lists, creates, changes and deletes forwarding rules.

import { json } from "../api.js";
import { button, notify } from "../changes.js";
import { keepCurrent } from "../current.js";
import { dialog } from "../dialog.js";
import { breadcrumbs, emptyState, h, heading, loadingState, redraw, show, table } from "../dom.js";
import { field, fieldError, input, select } from "../form.js";
import { stripDot, toSentence } from "../format.js";
import { mayWrite } from "../rights.js";
import { save } from "../save.js";
import { splitList } from "./hosts.js";
import { parseInput } from "./parse.js";

/** @typedef {{suffix: string, view: string, servers: string[], warnings: string[]}} Rule */

export const PAGE = "#/zones/forwarding";

const ROUTE = "/v1/forwards";
const ALL_CLIENTS = "all clients";
const PURPOSE = "A rule sends the queries for a domain to its own servers. The longest suffix wins.";
const COLUMNS = [
  ["Domain", "strong"],
  ["View", ""],
  ["Servers", "wrap"],
  ["Actions", "act"],
];

/** @param {string} suffix */
const domainOf = (suffix) => stripDot(suffix) || ".";
/** @param {Rule} rule */
const nameOf = ({ suffix, view }) => `${domainOf(suffix)} (${view || ALL_CLIENTS})`;

/**
 * Change the servers of a rule from `seen` to `edited`. Either is null if there is no rule. See `save`.
 * @param {{suffix: string, view: string}} rule
 * @param {{servers: string[]} | null} seen
 * @param {string[] | null} edited
 */
function saveRule({ suffix, view }, seen, edited) {
  const read = async () => {
    /** @type {{rules: Rule[]}} */
    const { rules } = await json(ROUTE);
    return rules.find((rule) => rule.view === view && domainOf(rule.suffix) === domainOf(suffix));
  };
  const name = view ? `${stripDot(suffix)}..${view}` : suffix;
  const subject = { kind: "forward", name, read, labels: { servers: "Servers" } };
  return save(subject, seen, edited && { servers: edited }, (send, changes, current) => {
    if (!edited) return send("DELETE", `${ROUTE}?${new URLSearchParams({ suffix, view })}`);
    const { servers } = { ...current, ...changes };
    return send("POST", ROUTE, { suffix, view, servers }, { repeatable: true });
  });
}

/**
 * @param {HTMLElement} root
 * @param {{signal: AbortSignal}} context
 */
export function mount(root, { signal }) {
  const mayChange = mayWrite("zone", "*");
  const list = h("div", null, loadingState());
  const create = mayChange && button("New rule…", () => edit(), { class: "primary" });
  show(root, breadcrumbs(["Zones", "#/zones"]), heading("Forwarding", PURPOSE, create), list);

  const read = () => json(ROUTE, { signal });
  const load = keepCurrent(list, { what: "the forwarding rules", read, draw, signal });

  /** @param {{rules: Rule[]}} response */
  function draw({ rules }) {
    const advice = "Create one to reach a domain on other servers, such as Active Directory.";
    redraw(list, rules, () =>
      rules.length ? table("Forwarding rules", COLUMNS, rules.map(cells)) : emptyState("No rules yet", advice),
    );
  }

  /** @param {Rule} rule */
  function cells(rule) {
    /** @type {(verb: string, work: (rule: Rule) => unknown) => HTMLElement} */
    const action = (verb, work) =>
      button(`${verb}…`, () => work(rule), { class: "small", "aria-label": `${verb} ${nameOf(rule)}` });
    const warnings = rule.warnings.map((text) => h("p", { class: "note problem" }, toSentence(text)));
    const servers = h("div", null, h("p", { class: "mono" }, rule.servers.join(", ")), warnings);
    const actions = mayChange && [action("Edit", edit), " ", action("Delete", remove)];
    return [domainOf(rule.suffix), rule.view || ALL_CLIENTS, servers, actions];
  }

  /**
   * @param {string} text
   * @param {object} [options]
   */
  async function finish(text, options) {
    await load();
    create.focus();
    notify(text, options);
  }

  /** @param {Rule} [rule] The rule to change. Without it, one is created. */
  async function edit(rule) {
    /** @type {{name: string}[]} */
    const views = rule ? [] : (await json("/v1/views", { signal })).views;
    const domain = input({ placeholder: "ad.corp.example" });
    const clients = select([ALL_CLIENTS, ...views.map((view) => view.name)]);
    const servers = h("textarea", { class: "mono", rows: 3, spellcheck: "false" }, rule?.servers.join("\n"));
    /** A network gets rules for those of its reverse zones that have none. */
    const createRules = async () => {
      const suffix = domain.value.trim().toLowerCase();
      const view = clients.value === ALL_CLIENTS ? "" : clients.value;
      if (!suffix) throw fieldError(domain, "Enter a domain");
      /** @type {{name: string}[]} */
      const zones = suffix.includes("/") ? (await parseInput({ zone: suffix })).zones : [{ name: suffix }];
      const stored = [];
      for (const { name } of zones) {
        try {
          stored.push(await saveRule({ suffix: name, view }, null, splitList(servers.value)));
        } catch (error) {
          if (/** @type {{code?: string}} */ (error).code !== "exists") throw error;
        }
      }
      if (!stored.length) throw fieldError(domain, "This domain already has a rule for these clients");
      return stored;
    };
    const run = async () =>
      rule ? [await saveRule(rule, { servers: rule.servers }, splitList(servers.value))] : createRules();
    const content = [
      !rule && field("Domain", domain, "The rule also covers all names under it. A network stands for its reverse zones."),
      !rule && field("View", clients, "Clients must also be in the nodes’ forward_for setting."),
      field("Servers", servers, "IP addresses with optional ports, in order of preference."),
    ];
    const title = rule ? `Edit the rule for ${nameOf(rule)}` : "New forwarding rule";
    /** @type {Rule[] | undefined} */
    const saved = await dialog(title, content, { action: rule ? "Save" : "Create", run, signal });
    if (!saved) return;
    const warnings = [...new Set(saved.flatMap((each) => each.warnings))];
    const what = saved.length > 1 ? `${saved.length} rules` : `the rule for ${nameOf(saved[0])}`;
    const sentences = [`Saved ${what}.`, ...warnings.map(toSentence)];
    await finish(sentences.join(" "), { kind: warnings.length ? "warn" : "well" });
  }

  /** @param {Rule} rule */
  async function remove(rule) {
    const title = `Delete the rule for ${nameOf(rule)}?`;
    const seen = { servers: rule.servers };
    const run = () => saveRule(rule, seen, null);
    const effect = h("p", null, "Its names then go to the next closest zone or rule, or to the resolvers.");
    if (!(await dialog(title, effect, { action: "Delete rule", danger: true, run, signal }))) return;
    const undo = async () => {
      await saveRule(rule, null, seen.servers);
      await finish(`Restored the rule for ${nameOf(rule)}.`);
    };
    await finish(`Deleted the rule for ${nameOf(rule)}.`, { undo });
  }
}
