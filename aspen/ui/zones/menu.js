// The menu of a zone: import, export, disable, delete.

import { get, json, send } from "../api.js";
import { button, tell } from "../changes.js";
import { dialog, menuButton } from "../dialog.js";
import { download, h, note } from "../dom.js";
import { field, input, mistake } from "../form.js";
import { bare, count, counted } from "../format.js";
import { mayWrite, mayWriteIn } from "../rights.js";
import { asciiName, fileName, zonePage, zoneRoute } from "./hosts.js";
import { inLetters } from "./records/names.js";
import { bytesOf, Review } from "./review.js";
import { configure } from "./secondaries.js";
import { outlook, plainly } from "./wording.js";

const LISTED_RECORDS = 5_000; // of the old and the new zone together, in the history; half as many if it is signed

export function menu(zone, { go, reload }) {
  const [name, mayChange] = [inLetters(bare(zone.name)), mayWriteIn(zone, "zone")];
  const enable = async (enabled) => {
    await configure(zone, { enabled }).then(reload);
    const text = enabled ? `${name} answers again.` : `${name} is disabled: it doesn’t answer.`;
    tell(text, { undo: () => enable(!enabled) });
  };
  const label = [
    h("span", { class: "wide-only" }, mayChange ? "Import, export, delete" : "Export"),
    h("span", { class: "narrow-only" }, "More"),
  ];
  const access = `#/cluster/access?zone=${encodeURIComponent(bare(zone.name))}`;
  return menuButton(label, [
    mayChange && !zone.follows && ["Import a file…", () => bringIn(zone, reload)],
    ["Export as a file", () => save(zone)],
    ["What to enter at the registrar", () => go(zonePage(zone.name, "/registrar"))],
    mayWrite("admin") && ["Give somebody access…", () => go(access)],
    mayChange && [zone.settings.enabled ? "Disable" : "Enable", () => enable(!zone.settings.enabled)],
    mayChange && ["Delete…", () => remove(zone, go)],
  ]);
}

async function save({ name }, consistency = "stale") {
  const answer = await get(zoneRoute(name, `/export?consistency=${consistency}`), { patience: 0 });
  download(await answer.arrayBuffer(), fileName(name), "text/dns");
}

function undo({ name }, { serial }) {
  return send("POST", zoneRoute(name, "/undo"), { serial }).catch(plainly);
}

async function bringBack(zone, deletion, open) {
  await undo(zone, deletion);
  await open();
  tell(`${inLetters(bare(zone.name))} is back.`);
}

/** For a zone that is missing: a button, if the history has its deletion. A browser may not have saved the copy. */
export async function restorer(name, reload) {
  if (!mayWrite("zone", name)) return null;
  const { changes } = await json(zoneRoute(name, "/history?limit=1&consistency=stale")).catch(() => ({}));
  if (changes?.[0]?.kind !== "deleted") return null;
  if (!mayWrite("zone", "*")) {
    // Only the node knows whether the zone had a primary or secondaries.
    const path = zoneRoute(name, "/undo").replace("/v1/", "/v1/dry-run/");
    const answer = await send("POST", path, { serial: changes[0].serial }).catch((error) => error);
    if (answer.status === 403) return note("Bringing it back needs the right to write all zones.");
  }
  const work = () => bringBack({ name }, changes[0], reload);
  return h("p", { class: "buttons" }, button("Bring it back", work));
}

async function bringIn(zone, reload) {
  const file = input({ type: "file", required: true });
  const review = new Review((found) => {
    if (!found) return null;
    const { records, added, removed, lost } = found;
    const isLarge = 2 * records + added - removed > LISTED_RECORDS / (zone.signed ? 2 : 1);
    const copy = button("Download a copy first", () => save(zone, "consistent"), { class: "plain" });
    return [
      3 * lost > records &&
        outlook("warn", `The zone loses ${count(lost)} of ${counted(records, "record")}.`),
      isLarge && outlook("warn", "It is too large for a difference in History.", "Undo lasts a week. ", copy),
    ];
  });
  const serial = async () => (await json(zoneRoute(zone.name))).serial;
  let seen;
  const look = async () => {
    seen = await serial();
    await review.look({ zone: zone.name, part: "/import", query: {}, body: await bytesOf(file.files[0]) });
  };
  file.addEventListener("change", () => {
    review.clear();
    if (file.files.length) look().catch((error) => review.clear(outlook("bad", error.message)));
  });
  const run = async () => {
    if (!review.found) throw mistake(file, "Choose a file whose difference can be shown below.");
    if (seen === (await serial())) return review.run();
    await look();
    throw new Error("The zone was changed meanwhile. Look at the difference again.");
  };
  const hint = "Its records replace all that the zone has. You see the difference first.";
  const content = [field("Zone file", file, hint), review.element];
  const done = await dialog(`Import into ${bare(zone.name)}`, content, { action: "Import", run, wide: true });
  if (!done) return;
  await reload();
  const back = async () => (await undo(zone, done), await reload(), tell("The import is undone."));
  tell(`Imported ${file.files[0].name}.`, { undo: done.serial !== seen && back });
}

/** Whether the parent zone has a DS, as far as Aspen knows. */
function mayHaveDs({ signed, steps, keys, parent }) {
  const now = steps.find(({ state }) => state === "now");
  if (now?.stage === "leave" && now.until_ms) return false;
  // At `join` it may have been entered since Aspen asked last.
  const isEarly = now?.stage === "settle" && keys.every((key) => key.since_ms);
  return signed && !parent && !isEarly;
}

async function remove(zone, go) {
  const [name, typed] = [inLetters(bare(zone.name)), input()];
  const signing = await json(zoneRoute(zone.name, "/dnssec"));
  const risk = "Until you remove it there, the domain can’t be reached, not even at another provider.";
  const content = [
    h("p", null, "It stops answering at once. Your browser saves a copy of its records first."),
    mayHaveDs(signing) && outlook("warn", "Your registrar may still have its key (DS).", risk),
    field(`Type ${name} to delete it`, typed),
  ];
  const run = async (dismissed) => {
    if (asciiName(typed.value) !== bare(zone.name)) throw mistake(typed, `This isn’t ${name}.`);
    await save(zone, "consistent");
    if (dismissed.aborted) throw new Error(`${name} was not deleted`);
    return send("DELETE", zoneRoute(zone.name)).catch(plainly);
  };
  const done = await dialog(`Delete ${name}?`, content, { action: "Delete the zone", run, danger: true });
  if (!done) return;
  go("#/zones");
  const back = () => bringBack(zone, done, () => (location.hash = zonePage(zone.name)));
  const mayUndo = mayWrite("zone", "*") || !(zone.follows || zone.settings.notify.length);
  tell(`Deleted ${name}.`, { undo: mayUndo && back });
}
