// Settings of a zone: its secondaries, the servers that it follows, and who may do what.

import { json, send } from "../api.js";
import { button, difference, Dock, tell } from "../changes.js";
import { facts, h, note, show } from "../dom.js";
import { field, input, select } from "../form.js";
import { bare, counted } from "../format.js";
import { mayWrite, mayWriteIn } from "../rights.js";
import { entries, zoneRoute } from "./hosts.js";
import { keep, kept } from "./kept.js";
import { configure, secondaries } from "./secondaries.js";
import { outlook, when } from "./wording.js";

const FRESHNESS = ["stale", "leader", "consistent"];
const NETWORK_HINT = "192.0.2.0/24 needs no key. 192.0.2.0/24#KEY requires both the address and the key.";
const KEY_HINT = "Names of TSIG keys. They are accepted from any address.";
const WARNINGS = {
  "open-updates": ["bad", "Anybody can change this zone."],
  "address-or-key": ["warn", "The address or the key is enough."],
};
/** Each setting's label, its hint, and what an empty list means. */
const SETTINGS = {
  default_ttl_s: ["Seconds that new records stay in caches (TTL)"],
  consistency: ["How fresh answers are", "stale: quickest, perhaps a moment old; others ask the leader."],
  query_acl: ["Networks that may ask", "Such as 192.0.2.0/24, with commas.", "everybody"],
  transfer_acl: ["Networks that may copy the zone (transfer)", NETWORK_HINT, "none"],
  transfer_keys: ["Keys that may copy the zone", KEY_HINT, "none"],
  update_acl: ["Networks that may change records (dynamic update)", NETWORK_HINT, "none"],
  update_keys: ["Keys that may change records", KEY_HINT, "none"],
};

const typed = (value) => [value].flat().join(", ");
const differ = (names, one, other) => names.some((name) => typed(one[name]) !== typed(other[name]));
const worded = (name, value) => typed(value) || SETTINGS[name][2];
/** A sentence of the node, with the labels of this page in place of the names of settings. */
const labelled = (text) =>
  text
    .replace(/\b(update|transfer)_(acl|keys)\b/g, (name) => `“${SETTINGS[name][0]}”`)
    .replace(/^\w/, (letter) => letter.toUpperCase());

function following({ name, follows: { primaries, error, refreshed_at_ms: refreshed } }, reload) {
  const route = zoneRoute(name, "/primaries");
  const stop = async () => {
    const { serial } = await send("DELETE", route);
    const again = async () => {
      if ((await json(zoneRoute(name))).serial !== serial)
        throw new Error("Nothing was undone: the zone was edited since, and those changes would be lost.");
      await send("POST", route, { primaries, replace: true }).then(reload);
    };
    await reload();
    tell(`${bare(name)} follows no server now.`, { undo: again });
  };
  return [
    h("h2", null, "It follows another server"),
    h("p", null, `Its records come from ${typed(primaries)}. Refreshed ${when(refreshed)}.`),
    error && outlook("warn", "The last refresh failed.", error),
    mayWrite("zone", "*") && h("p", null, button("Stop following, and edit it here", stop)),
  ];
}

/** The fields, and the bar that saves those that were changed. */
function editor(zone, reload) {
  const key = `settings-${zone.name}`;
  const [draft, controls] = [kept(key), {}];
  let { settings } = zone;
  const value = (name) => {
    const { value: text, valueAsNumber: number } = controls[name];
    return Array.isArray(settings[name]) ? entries(text) : name === "consistency" ? text : number;
  };
  const differs = (name) => controls[name].isTouched && typed(value(name)) !== typed(settings[name]);
  const changed = () => Object.keys(SETTINGS).filter(differs);
  const pick = (names, of) => Object.fromEntries(names.map((name) => [name, of(name)]));
  const draw = () => {
    const names = changed();
    keep(key, names.length ? pick(names, (name) => controls[name].value) : null);
    const line = (sign, name, shown) => [sign, `${SETTINGS[name][0]}: ${worded(name, shown)}`];
    const lines = names.flatMap((name) => [line("-", name, settings[name]), line("+", name, value(name))]);
    const many = counted(names.length, "change");
    if (names.length) dock.show(`${many}, not saved yet`, difference(lines), `Save ${many}`);
    else dock.hide();
  };
  const save = async () => {
    const [names, seen] = [changed(), settings];
    if (!controls.default_ttl_s.reportValidity()) return;
    const wanted = pick(names, value);
    ({ settings } = await json(zoneRoute(zone.name)));
    if (differ(names, seen, settings)) {
      draw();
      throw new Error("Somebody has changed this meanwhile. Look at the difference again.");
    }
    const saved = await configure(zone, wanted).catch((error) => {
      throw new Error(error.message.replace(/^\w+/, (name) => SETTINGS[name]?.[0] ?? name));
    });
    for (const name of names) controls[name].isTouched = typed(value(name)) !== typed(wanted[name]);
    draw(); // it keeps what was typed while the save waited
    await reload();
    const before = pick(names, (name) => seen[name]);
    const undo = async () => {
      if (differ(names, saved.settings, (await json(zoneRoute(zone.name))).settings))
        throw new Error("Nothing was undone: somebody has changed this again.");
      await configure(zone, before).then(reload);
    };
    tell(`Saved ${counted(names.length, "change")}.`, { undo });
  };
  const dock = new Dock({ save, discard: () => (keep(key), reload()) });
  const fields = Object.entries(SETTINGS).map(([name, [label, hint, placeholder]]) => {
    const kind = placeholder ? { class: "mono", placeholder } : { type: "number", min: 0, required: true };
    const control = (controls[name] = name === "consistency" ? select(FRESHNESS) : input(kind));
    [control.value, control.isTouched] = [draft[name] ?? typed(settings[name]), name in draft];
    control.addEventListener("input", () => ((control.isTouched = true), draw()));
    return field(label, control, hint);
  });
  draw();
  return [fields, dock.element];
}

export function mount(root, { zone, reload }) {
  const read = ([name, [label]]) => [label, worded(name, zone.settings[name])];
  const right = zone.catalog ? "all zones" : "the whole zone";
  const why = note(`You may read these settings. Saving needs the right to write ${right}.`);
  const shown = [facts(Object.entries(SETTINGS).map(read), "facts even"), why];
  const [fields, dock] = mayWriteIn(zone, "zone") ? editor(zone, reload) : [shown];
  const missing = zone.missing_keys.map((key) => outlook("warn", `No key is called ${bare(key)}.`));
  const warnings = zone.warnings.map(({ rule, reason }) =>
    outlook(...WARNINGS[rule], `${labelled(reason)}.`),
  );
  const halves = [
    [zone.follows && following(zone, reload), secondaries(zone, reload)],
    [h("h2", null, "Answers and access"), warnings, missing, fields],
  ].map((half) => h("div", { class: "step" }, half));
  show(root, h("div", { class: "halves" }, halves), dock);
}
