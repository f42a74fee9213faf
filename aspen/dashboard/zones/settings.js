// The Settings tab of a zone: its primaries, secondaries, defaults and access control.

import { json, send } from "../api.js";
import { button, diffList, notify, SaveBar } from "../changes.js";
import { detailList, h, note, redraw, show } from "../dom.js";
import { field, input, select } from "../form.js";
import { pluralize, stripDot } from "../format.js";
import { live } from "../live.js";
import { mayWrite, mayWriteIn } from "../rights.js";
import { conflictError, fingerprintOf, save, sendIf } from "../save.js";
import { catalogSection } from "./catalog.js";
import { splitList, zoneRoute } from "./hosts.js";
import { loadFormDraft, saveFormDraft } from "./kept.js";
import { secondariesSection } from "./secondaries.js";
import { VIEWS_HINT, VIEWS_LABEL } from "./views/private.js";
import { callout, findingSentence, formatRelativeTime, withFindings } from "./wording.js";

const ROTATION_HINT = "Varies the order of a name’s A and AAAA records, to spread clients over them.";
/** The options of the settings that are drop-down lists. */
const CHOICES = {
  consistency: ["stale", "leader", "consistent"],
  rotate_addresses: ["off", "on"],
};
const QUERY_HINT = "Comma-separated networks, such as 10.0.0.0/8. !10.9.0.0/16 excludes a network.";
const NETWORK_HINT = "192.0.2.0/24 allows a network without a key. 192.0.2.0/24#KEY also requires that key.";
const KEY_HINT = "TSIG key names. These keys are accepted from any address.";
const SELF_HINT = "Key names with optional types, separated by semicolons. “* A,AAAA” matches every key.";
/** The settings whose entries are rules, which contain spaces and commas. */
const RULE_LISTS = ["update_self", "update_selfsub"];
const WARNINGS = {
  "open-updates": ["bad", "Anyone can change this zone."],
  "address-or-key": ["warn", "Either the address or the key grants access."],
  "only-exclusions": ["warn", "Some transfers or updates are refused."],
};
/** For each setting: its label, its hint, and the meaning of an empty list. */
const SETTINGS = {
  default_ttl_s: ["Default TTL (seconds)"],
  consistency: ["Read consistency", "“stale” is fastest but may lag briefly. The others contact the leader."],
  rotate_addresses: ["Rotate addresses", ROTATION_HINT],
  views: [VIEWS_LABEL, VIEWS_HINT, "no restriction"],
  query_acl: ["Allow queries from", QUERY_HINT, "anywhere"],
  transfer_acl: ["Allow transfers from", NETWORK_HINT, "none"],
  transfer_keys: ["TSIG keys for transfers", KEY_HINT, "none"],
  update_acl: ["Allow dynamic updates from", NETWORK_HINT, "none"],
  update_keys: ["TSIG keys for dynamic updates", KEY_HINT, "none"],
  update_self: ["Keys that may update their own name", SELF_HINT, "none"],
  update_selfsub: ["Keys that may update their own subdomain", SELF_HINT, "none"],
};

function toText(value, name) {
  if (typeof value === "boolean") return value ? "on" : "off";
  return [value].flat().join(RULE_LISTS.includes(name) ? "; " : ", ");
}

function splitRules(text) {
  const rules = text.split(";").map((rule) => rule.trim());
  return rules.filter(Boolean);
}

const displayValue = (name, value) => toText(value, name) || SETTINGS[name][2];

/** Change some of a zone's settings from `seen` to `edited`, and return the updated zone. See `save`. */
export function saveSettings({ name }, seen, edited) {
  const read = async () => (await json(zoneRoute(name))).settings;
  const labels = Object.fromEntries(Object.entries(SETTINGS).map(([setting, [label]]) => [setting, label]));
  return save({ kind: "zone", name, read, labels }, seen, edited, (sendIfUnchanged, settings) =>
    sendIfUnchanged("PATCH", zoneRoute(name), { settings }, { repeatable: true }),
  );
}

function primariesSection(zone, reload) {
  const { name, member_of: catalog } = zone;
  const { primaries, error, refreshed_at_ms: refreshed } = zone.secondary;
  const status = refreshed ? `Last refreshed ${formatRelativeTime(refreshed)}.` : "No transfer yet.";
  const retransfer = async () => {
    const { serial } = await send("POST", zoneRoute(name, "/retransfer"), undefined, { timeoutMs: 0 });
    await reload();
    notify(`Transferred ${stripDot(name)} at serial ${serial}.`);
  };
  const route = zoneRoute(name, "/primaries");
  const promote = async () => {
    const read = async () => ({ primaries: (await json(zoneRoute(name))).secondary?.primaries ?? [] });
    const subject = { kind: "zone", name, read, labels: { primaries: "Transferred from" } };
    const former = await save(subject, { primaries }, { primaries: [] }, (sendIfUnchanged, _, current) =>
      sendIfUnchanged("DELETE", route).then(() => current),
    );
    const sendIfUnedited = sendIf(await fingerprintOf("records", name));
    const undoPromotion = async () => {
      await sendIfUnedited("POST", route, { ...former, replace: true }).catch((error) => {
        if (error.code !== "changed_since") throw error;
        throw conflictError("the zone has been edited since, and an undo would lose those edits");
      });
      await reload();
    };
    await reload();
    notify(`${stripDot(name)} is now a primary zone.`, { undo: undoPromotion });
  };
  return [
    h("h2", null, "Secondary zone"),
    h("p", null, `Transferred from ${toText(primaries)}. ${status}`),
    catalog && h("p", null, `The catalog ${stripDot(catalog)} manages this zone until you promote it.`),
    error && callout("warn", "The last refresh failed.", error),
    h(
      "p",
      { class: "buttons" },
      mayWriteIn(zone, "zone") && button("Retransfer", retransfer, { "data-key": "retransfer" }),
      mayWrite("zone", "*") && button("Promote to primary", promote, { "data-key": "promote" }),
    ),
  ];
}

/** Create the settings fields and their save bar. */
function editor(zone, reload, signal) {
  const key = `settings-${zone.name}`;
  const draft = loadFormDraft(key);
  const controls = {};
  /** The settings as the user saw them. Those that the user isn't editing follow the zone. */
  const settings = { ...zone.settings, ...draft.seen };
  const value = (name) => {
    const { value: text, valueAsNumber: number } = controls[name];
    if (RULE_LISTS.includes(name)) return splitRules(text);
    if (Array.isArray(settings[name])) return splitList(text);
    if (typeof settings[name] === "boolean") return text === "on";
    return name in CHOICES ? text : number;
  };
  const differs = (name) => controls[name].isTouched && toText(value(name)) !== toText(settings[name]);
  const changed = () => Object.keys(SETTINGS).filter(differs);
  const pick = (names, getValue) => Object.fromEntries(names.map((name) => [name, getValue(name)]));
  const draw = () => {
    const names = changed();
    const texts = pick(names, (name) => controls[name].value);
    saveFormDraft(key, names.length ? { ...texts, seen: pick(names, (name) => settings[name]) } : null);
    const line = (sign, name, shown) => [sign, `${SETTINGS[name][0]}: ${displayValue(name, shown)}`];
    const lines = names.flatMap((name) => [line("-", name, settings[name]), line("+", name, value(name))]);
    const summary = pluralize(names.length, "change");
    if (names.length)
      saveBar.show(pluralize(names.length, "unsaved change"), diffList(lines), `Save ${summary}`);
    else saveBar.hide();
  };
  const submit = async () => {
    const names = changed();
    const previous = pick(names, (name) => settings[name]);
    if (!controls.default_ttl_s.reportValidity()) return;
    const updates = pick(names, value);
    const saved = await saveSettings(zone, previous, updates).catch((error) => {
      const label = SETTINGS[error.body?.field]?.[0];
      throw label ? new Error(`${label}: ${error.message}`) : error;
    });
    const stored = pick(names, (name) => saved.settings[name]);
    Object.assign(settings, stored);
    for (const name of names) controls[name].isTouched = toText(value(name)) !== toText(updates[name]);
    draw(); // Preserves anything typed while the save was pending.
    await reload();
    const undo = async () => {
      await saveSettings(zone, stored, previous);
      await reload();
      notify(`Undid ${pluralize(names.length, "change")}.`);
    };
    notify(...withFindings(`Saved ${pluralize(names.length, "change")}.`, saved, { undo }));
  };
  const saveBar = new SaveBar({
    save: submit,
    discard: () => {
      saveFormDraft(key);
      return reload();
    },
  });
  const fields = Object.entries(SETTINGS).map(([name, [label, hint, placeholder]]) => {
    const kind = placeholder ? { class: "mono", placeholder } : { type: "number", min: 0, required: true };
    const control = (controls[name] = name in CHOICES ? select(CHOICES[name]) : input(kind));
    control.value = draft[name] ?? toText(settings[name], name);
    control.isTouched = name in draft;
    control.addEventListener("input", () => {
      control.isTouched = true;
      draw();
    });
    return field(label, control, hint);
  });
  const followZone = () => {
    for (const [name, control] of Object.entries(controls)) {
      if (differs(name) || toText(settings[name]) === toText(zone.settings[name])) continue;
      settings[name] = zone.settings[name];
      control.value = toText(settings[name], name);
    }
  };
  live.subscribe(followZone, signal);
  draw();
  return [fields, saveBar.element];
}

function readOnlySettings(zone) {
  const read = ([name, [label]]) => [label, displayValue(name, zone.settings[name])];
  const scope = zone.catalog ? "all zones" : "the whole zone";
  const permissionNote = note(`Read-only access. Editing requires write permission for ${scope}.`);
  return [detailList(Object.entries(SETTINGS).map(read), "facts even"), permissionNote];
}

function warnings(zone) {
  return [
    zone.warnings.map((warning) => callout(...WARNINGS[warning.rule], findingSentence(warning))),
    zone.missing_keys.map((key) => callout("warn", `The TSIG key ${stripDot(key)} doesn’t exist.`)),
  ];
}

export function mount(root, { zone, reload, signal }) {
  /** Create a part that is drawn again when its data changes. The zone's page keeps `zone` current. */
  const part = (getData, render) => {
    const element = h("div", { class: "step" });
    live.subscribe(() => redraw(element, getData(), render), signal);
    return element;
  };
  const [fields, saveBar] = mayWriteIn(zone, "zone")
    ? editor(zone, reload, signal)
    : [part(() => zone.settings, () => readOnlySettings(zone))];
  const halves = [
    [
      zone.secondary && part(() => zone.secondary, () => zone.secondary && primariesSection(zone, reload)),
      zone.consumer && part(() => zone.consumer, () => zone.consumer && catalogSection(zone, reload)),
      part(() => zone.settings, () => secondariesSection(zone, reload)),
    ],
    [
      h("h2", null, "Queries and access control"),
      part(() => [zone.warnings, zone.missing_keys], () => warnings(zone)),
      fields,
    ],
  ].map((half) => h("div", { class: "step" }, half));
  show(root, h("div", { class: "halves" }, halves), saveBar);
}
