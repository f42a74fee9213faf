// The Settings tab, which shows what each member uses, and sets and unsets the cluster's shared values.

import { json } from "../api.js";
import { button, notify } from "../changes.js";
import { keepCurrent } from "../current.js";
import { dialog } from "../dialog.js";
import { aside, badge, emptyState, h, loadingState, note, redraw, show, table } from "../dom.js";
import { field, fieldError, input, select } from "../form.js";
import { toSentence } from "../format.js";
import { withCode } from "../overview/attention.js";
import { save } from "../save.js";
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
 * @property {string} description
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
 * @param {Setting} setting
 * @param {Config} changed
 */
function caveats(setting, { members, warnings }) {
  /** @param {(state: State) => unknown} condition */
  const where = (condition) => namesOf(setting.members.filter(condition), members);
  const overridden = where(({ source }) => setting.is_shared && source === "local");
  const waiting = where((state) => state.awaits_restart);
  const failed = where((state) => state.error);
  const silent = members.filter((member) => member.error).map(memberName);
  return [
    overridden && `A local value overrides ${setting.name} on ${overridden}.`,
    waiting && `To apply ${setting.name}, restart ${waiting}, one at a time.`,
    failed && `The value of ${setting.name} can’t be used on ${failed}.`,
    silent.length > 0 && `There is no confirmation from ${silent.join(", ")}.`,
    ...warnings,
  ].filter(Boolean);
}

/**
 * Return the cluster's values as they are entered. A setting without one has null.
 * @param {Config} config
 * @returns {Record<string, string | null>}
 */
const sharedTexts = ({ settings }) =>
  Object.fromEntries(settings.map((each) => [each.name, each.is_shared ? toText(each.value) : null]));

/**
 * Save some values, all or none. If the node refuses because that deletes something, ask, and use `force`.
 * @param {Config} seen
 * @param {Record<string, string | null>} edited Null unsets a setting.
 * @returns {Promise<Config>}
 */
function saveValues(seen, edited) {
  const subject = { kind: "config", name: Object.keys(edited)[0], read: () => json(ROUTE).then(sharedTexts) };
  return save(subject, sharedTexts(seen), edited, async (send, changes) => {
    const names = Object.keys(changes);
    if (!names.length) return { settings: [], members: [], warnings: [] };
    const body = {
      set: Object.fromEntries(Object.entries(changes).filter(([, text]) => text !== null)),
      unset: names.filter((name) => changes[name] === null),
    };
    return send("PATCH", ROUTE, body, { repeatable: true }).catch(async (error) => {
      const ask = () => dialog("Change it anyway?", h("p", null, toSentence(error.summary)), FORCE);
      if (error.body?.field !== "force" || !(await ask())) throw error;
      return send("PATCH", `${ROUTE}?force=true`, body, { repeatable: true });
    });
  });
}

/**
 * Return a menu that adds further settings to a dialog, above itself.
 * @param {string} label
 * @param {Setting[]} choices
 * @param {(setting: Setting) => HTMLElement} render
 */
function furtherSettings(label, choices, render) {
  const menu = select(["Choose a setting…", ...choices.map(({ name }) => name)]);
  const requireAdding = () => menu.setCustomValidity(menu.selectedIndex ? "Choose Add to include this." : "");
  menu.addEventListener("change", requireAdding);
  const add = button("Add", () => {
    const chosen = choices.find(({ name }) => name === menu.value);
    if (!chosen) return;
    menu.selectedOptions[0].remove();
    requireAdding();
    const added = render(chosen);
    element.before(added);
    /** @type {HTMLElement | null} */ (added.querySelector("input, select"))?.focus();
  });
  const element = h("div", { class: "finder" }, field(label, menu, "All are changed together."), add);
  return choices.length > 0 && element;
}

/**
 * @param {HTMLElement} root
 * @param {{signal: AbortSignal}} context
 */
export function mount(root, { signal }) {
  /** @type {Config} */
  let config;
  const filter = input({
    type: "search",
    placeholder: "Filter settings",
    "aria-label": "Filter settings",
    oninput: () => config && draw(config),
  });
  const list = h("div", null, loadingState());
  show(root, h("div", { class: "filter" }, filter), list, note(PURPOSE));
  const read = () => json(ROUTE, { signal });
  const load = keepCurrent(list, { what: "the settings", read, draw, signal, intervalMs: REFRESH_MS });

  /** @param {Config} latest */
  function draw(latest) {
    config = latest;
    const wanted = filter.value.trim().toLowerCase();
    const matching = config.settings.filter((each) =>
      `${each.name} ${each.description}`.toLowerCase().includes(wanted),
    );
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
      [`${section}.`, h("wbr"), name, note(withCode(setting.description))],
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
    const remarks = new Set(changed.settings.flatMap((setting) => caveats(setting, changed)));
    await load();
    notify([text, ...remarks].join(" "), { kind: remarks.size ? "warn" : "well" });
  }

  /** @param {Setting} first */
  async function set(first) {
    const seen = config;
    /** @type {Map<string, HTMLInputElement>} */
    const controls = new Map();
    /** @param {Setting} setting */
    const render = (setting) => {
      const control = setting.type === "true or false" ? select(["true", "false"]) : input({});
      const value = setting.is_shared ? setting.value : (setting.members[0]?.value ?? setting.default);
      control.value = toText(value) || (control.options ? "false" : "");
      controls.set(setting.name, control);
      const format = Array.isArray(setting.default) ? `${setting.type}, separated by commas` : setting.type;
      return field(setting.name, control, [
        [
          withCode(setting.description),
          " ",
          toSentence(format),
          " Default: ",
          showValue(setting.default),
          ".",
        ],
        setting.needs_restart && " Each member applies it at its next start.",
      ]);
    };
    const others = seen.settings.filter(({ name }) => name !== first.name);
    const content = [render(first), furtherSettings("Also set", others, render)];
    const run = () => {
      const edited = Object.fromEntries([...controls].map(([name, control]) => [name, control.value]));
      return saveValues(seen, edited).catch((error) => {
        const [, control] = [...controls].find(([name]) => error.message.includes(name)) ?? [];
        const isRejected = error.status === 400 && control;
        throw isRejected ? fieldError(control, `The value was rejected: ${error.message}`) : error;
      });
    };
    const changed = await dialog("Set for all members", content, {
      action: "Set for the cluster",
      run,
      signal,
    });
    if (changed) await finish(`Set ${[...controls.keys()].join(", ")}.`, changed);
  }

  /** @param {Setting} first */
  async function unset(first) {
    const seen = config;
    /** @type {Record<string, null>} */
    const edited = {};
    /** @param {Setting} setting */
    const render = ({ name, default: fallback }) => {
      edited[name] = null;
      return h("p", null, h("code", null, name), " returns to its default: ", showValue(fallback), ".");
    };
    const others = seen.settings.filter(({ name, is_shared: isShared }) => isShared && name !== first.name);
    const content = [
      render(first),
      furtherSettings("Also unset", others, render),
      note("A member’s local or inherited value stays in effect."),
    ];
    const options = { action: "Unset", danger: true, run: () => saveValues(seen, edited), signal };
    const changed = await dialog("Unset for all members?", content, options);
    if (changed) await finish(`Unset ${Object.keys(edited).join(", ")}.`, changed);
  }
}
