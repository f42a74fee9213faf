// The Settings tab, which shows what each member uses, and sets and unsets the cluster's shared values.

import { json, send } from "../api.js";
import { button, notify } from "../changes.js";
import { dialog } from "../dialog.js";
import { aside, badge, emptyState, h, loadingState, note, redraw, setText, show, table } from "../dom.js";
import { field, fieldError, input, select } from "../form.js";
import { toSentence } from "../format.js";
import { live } from "../live.js";
import { memberName } from "./changes.js";

/** @typedef {string | number | boolean | string[] | null} Value */
/**
 * @typedef {object} State One setting on one member.
 * @property {number} node_id
 * @property {Value} value
 * @property {"default" | "inherited" | "cluster" | "local"} source
 * @property {string} origin
 * @property {boolean} awaits_restart
 * @property {string} error
 */
/**
 * @typedef {object} Setting
 * @property {string} name
 * @property {string} type
 * @property {Value} default
 * @property {boolean} is_shared
 * @property {Value} value
 * @property {boolean} needs_restart
 * @property {State[]} members
 */
/** @typedef {{node_id: number, name: string, error: string}} Member */
/** @typedef {{settings: Setting[], members: Member[], warnings: string[]}} Config */

const ROUTE = "/v1/config";
const REFRESH_MS = 5_000;
const PURPOSE =
  "A cluster value applies to all members, including those that join later. " +
  "A member’s own configuration overrides it.";
const FORCE = { action: "Change anyway", danger: true };
const COLUMNS = [
  ["Setting", "strong"],
  ["Cluster value", "named"],
  ["In effect", "wrap"],
  ["Actions", "act"],
];

/** @param {Value} value */
const toText = (value) => (Array.isArray(value) ? value.join(", ") : String(value ?? ""));

/** @param {Value} value */
function showValue(value) {
  if (value === null) return "not set";
  return toText(value) ? h("code", null, toText(value)) : "empty";
}

/** @param {Setting} setting */
const isCustomized = (setting) =>
  setting.is_shared || setting.members.some(({ source }) => source !== "default");

/**
 * @param {State[]} states
 * @param {Member[]} members
 */
function namesOf(states, members) {
  if (members.length > 1 && states.length === members.length) return "all members";
  const named = members.filter((member) => states.some((state) => state.node_id === member.node_id));
  return named.map(memberName).join(", ");
}

/**
 * Render one line for each group of members that have the same value from the same source.
 * @param {Setting} setting
 * @param {Member[]} members
 */
function valuesInEffect(setting, members) {
  /** @type {Map<string, State[]>} */
  const groups = new Map();
  for (const state of setting.members) {
    const key = JSON.stringify({ ...state, node_id: 0 });
    groups.set(key, [...(groups.get(key) ?? []), state]);
  }
  return [...groups.values()].map((states) => {
    const [{ value, source, origin, awaits_restart: awaitsRestart, error }] = states;
    return h(
      "div",
      null,
      showValue(value),
      aside(`on ${namesOf(states, members)} (${origin ? `${source}: ${origin}` : source})`),
      awaitsRestart && [" ", badge("warn", "restart pending")],
      error && h("p", { class: "note problem" }, toSentence(error)),
    );
  });
}

/**
 * Return a sentence for each reason why a change may not have the intended effect.
 * @param {Config} changed
 */
function caveats({ settings: [setting], members, warnings }) {
  /** @param {(state: State) => unknown} condition */
  const where = (condition) => namesOf(setting.members.filter(condition), members);
  const overridden = where(({ source }) => setting.is_shared && source === "local");
  const waiting = where((state) => state.awaits_restart);
  const failed = where((state) => state.error);
  const silent = members.filter((member) => member.error).map(memberName);
  return [
    overridden && `A local value overrides it on ${overridden}.`,
    waiting && `To apply it, restart ${waiting}, one at a time.`,
    failed && `It can’t be used on ${failed}.`,
    silent.length > 0 && `There is no confirmation from ${silent.join(", ")}.`,
    ...warnings,
  ].filter(Boolean);
}

/**
 * Send a change. If the node refuses it because it deletes something, ask, and send it again with `force`.
 * @param {object} change
 */
async function submit(change) {
  try {
    return await send("PATCH", ROUTE, change, { repeatable: true });
  } catch (error) {
    const { body, summary } = /** @type {any} */ (error);
    const ask = () => dialog("Change it anyway?", h("p", null, toSentence(summary)), FORCE);
    if (body?.field !== "force" || !(await ask())) throw error;
    return send("PATCH", `${ROUTE}?force=true`, change, { repeatable: true });
  }
}

/**
 * @param {HTMLElement} root
 * @param {{signal: AbortSignal}} context
 */
export async function mount(root, { signal }) {
  show(root, loadingState());
  /** @type {Config} */
  let config = await json(ROUTE, { signal });
  let latestRequest = 0;
  const filter = input({
    type: "search",
    placeholder: "Filter settings",
    "aria-label": "Filter settings",
    oninput: draw,
  });
  const failure = h("p", { class: "problem", role: "alert" });
  const list = h("div");
  show(root, h("div", { class: "filter" }, filter), failure, list, note(PURPOSE));
  draw();
  live.repeat(REFRESH_MS, load, signal);

  async function load() {
    const request = ++latestRequest;
    try {
      const response = await json(ROUTE, { signal });
      if (request === latestRequest) config = response;
      setText(failure, "");
    } catch (error) {
      setText(failure, toSentence(`These values may be outdated: ${/** @type {Error} */ (error).message}`));
    }
    draw();
  }

  function draw() {
    const matching = config.settings.filter(({ name }) => name.includes(filter.value.trim().toLowerCase()));
    const sorted = [...matching.filter(isCustomized), ...matching.filter((each) => !isCustomized(each))];
    const missing = config.members
      .filter((member) => member.error)
      .map((member) => toSentence(`The values of ${memberName(member)} are missing: ${member.error}`));
    const remarks = [...missing, ...config.warnings];
    redraw(list, [sorted, config.members, remarks], () => [
      remarks.map((text) => h("p", { class: "note problem" }, text)),
      sorted.length
        ? table("Settings", COLUMNS, sorted.map(cells), { class: "settings" })
        : emptyState("No shared setting matches", "Addresses, paths and secrets are set on each node."),
    ]);
  }

  /** @param {Setting} setting */
  function cells(setting) {
    /**
     * @param {string} verb
     * @param {(setting: Setting) => Promise<void>} work
     */
    const action = (verb, work) => {
      const label = `${verb} ${setting.name}`;
      return button(`${verb}…`, () => work(setting), {
        class: "small",
        "aria-label": label,
        "data-key": label,
      });
    };
    const [section, name] = setting.name.split(".");
    return [
      [`${section}.`, h("wbr"), name],
      setting.is_shared && showValue(setting.value),
      valuesInEffect(setting, config.members),
      [setting.is_shared && [action("Unset", unset), " "], action("Set", set)],
    ];
  }

  /**
   * @param {string} text
   * @param {Config} changed
   */
  async function finish(text, changed) {
    const remarks = caveats(changed);
    await load();
    notify([text, ...remarks].join(" "), { kind: remarks.length ? "warn" : "well" });
  }

  /** @param {Setting} setting */
  async function set(setting) {
    const { name } = setting;
    const control = typeof setting.default === "boolean" ? select(["true", "false"]) : input({});
    control.value = toText(
      setting.is_shared ? setting.value : (setting.members[0]?.value ?? setting.default),
    );
    const format = Array.isArray(setting.default) ? `${setting.type}, separated by commas` : setting.type;
    const content = [
      field("Value", control, [toSentence(format), " Default: ", showValue(setting.default), "."]),
      note(setting.needs_restart ? "Each member applies it at its next start." : "No restart is needed."),
    ];
    const run = () =>
      submit({ set: { [name]: control.value } }).catch((error) => {
        throw error.status === 400 ? fieldError(control, `The value was rejected: ${error.message}`) : error;
      });
    const options = { action: "Set for the cluster", run, signal };
    const changed = await dialog(`Set ${name}`, content, options);
    if (changed) await finish(`Set ${name}.`, changed);
  }

  /** @param {Setting} setting */
  async function unset({ name, default: fallback }) {
    const effect = [
      "Members without a local or inherited value return to the default: ",
      showValue(fallback),
      ".",
    ];
    const run = () => submit({ unset: [name] });
    const options = { action: "Unset", danger: true, run, signal };
    const changed = await dialog(`Unset ${name}?`, h("p", null, effect), options);
    if (changed) await finish(`Unset ${name}.`, changed);
  }
}
