// Puts the reverse of a save among the unsaved changes. To know what its records were then, it starts from the present
// ones and takes back one save after the other.

import { json, send } from "../../api.js";
import { difference, tell } from "../../changes.js";
import { dialog } from "../../dialog.js";
import { h, refocus, say } from "../../dom.js";
import { counted } from "../../format.js";
import { when } from "../wording.js";
import { aligned, keyOf, present, same } from "./draft.js";
import { nameIn } from "./names.js";
import { lasting, shown } from "./values.js";

/** An author of the history, as the header calls them. */
export function whoIs(by) {
  return ["admin token", "this machine"].includes(by) ? "admin" : by;
}

/** A page of the history. */
export function readHistory({ path, signal }, query) {
  return json(`${path}/history?consistency=stale&${new URLSearchParams(query)}`, { signal });
}

/** An entry with all its records, if the node still has them and they fit into one answer. */
export async function completed(draft, entry) {
  if (entry.complete) return entry;
  const answer = await readHistory(draft, { serial: entry.serial }).catch((error) => {
    if (error.code !== "not_kept") throw error;
  });
  return answer?.changes[0].number === entry.number ? answer.changes[0] : entry;
}

/** What `{removed, added}` did, for `difference`; the old and the new records of a set stand together. */
export function linesOf({ removed, added }, zone) {
  const signed = [...removed.map((set) => ["-", set]), ...added.map((set) => ["+", set])];
  return [...Map.groupBy(signed, ([, set]) => set.name).values()].flatMap((sets) =>
    sets.flatMap(([sign, { name, type, ttl, data }]) => {
      const time = sets.some(([, other]) => other.type === type && other.ttl !== ttl)
        ? `  (for ${lasting(ttl)})`
        : "";
      return data.map((each) => [sign, nameIn(zone, name), type, shown(type, each) + time]);
    }),
  );
}

/** Turn `sets`, a map of some keys, into what they were before `entry`. */
function takeBack(sets, entry) {
  for (const set of entry.added.filter((each) => sets.has(keyOf(each)))) {
    const now = sets.get(keyOf(set));
    const data = now.data.filter((each) => set.type !== "SOA" && !set.data.includes(each));
    sets.set(keyOf(set), { ...now, data });
  }
  for (const set of entry.removed.filter((each) => sets.has(keyOf(each))))
    sets.set(keyOf(set), { ...set, data: [...sets.get(keyOf(set)).data, ...set.data] });
}

/** A save that is too large for the page is undone by the node, after a look at its dry run. */
async function undoAtOnce(draft, { number, at_ms }) {
  const found = await send("POST", `${draft.dryPath}/undo`, { number });
  const [removed, added] = ["before", "after"].map((side) =>
    found.rrsets.flatMap((each) => each[side] ?? []),
  );
  const sum = `This removes ${counted(found.removed, "record")} and adds ${counted(found.added, "record")}, at once.`;
  const content = [h("p", null, sum), difference(linesOf({ removed, added }, draft.zone))];
  const run = () => send("POST", `${draft.path}/undo`, { number });
  if (!(await dialog(`Undo the save of ${when(at_ms)}?`, content, { action: "Undo it", run, wide: true })))
    return;
  tell("The save is undone.");
  await draft.load();
}

/** Prepare the undo of the newest entry that `isWanted`. Records that have changed since are left out, and named. */
export async function prepareUndo(draft, isWanted) {
  draft.announce("close");
  await draft.load();
  const entries = [];
  for (let page; !entries.some(isWanted); entries.push(...page.changes)) {
    if (page && !page.more) throw new Error("this save is no longer in the history");
    page = await readHistory(draft, page ? { before: entries.at(-1).number } : {});
  }
  const later = [];
  for (const each of entries.slice(0, entries.findIndex(isWanted) + 1))
    later.push(await completed(draft, each));
  const isKnown = draft.isWhole && later.every(({ complete }) => complete);
  const entry = later.pop();
  if (!isKnown) return undoAtOnce(draft, entry);

  // The addresses that went with an ALIAS come back with it.
  const aliases = entry.removed.filter(({ type }) => type === "ALIAS").map(({ name }) => name);
  const own = [...entry.added, ...entry.removed].filter(
    ({ name, type }) => !(aliases.includes(name) && /^A+$/.test(type)),
  );
  const sets = new Map(own.map((set) => [keyOf(set), draft.stored(set)]));
  for (const each of later) takeBack(sets, each);
  const then = new Map(sets);
  takeBack(sets, entry);

  const names = Map.groupBy(draft.sets(), ({ name }) => name);
  const rivalsOf = ({ name, type, data }) =>
    (data.length ? (names.get(name) ?? []) : [])
      .map((set) => draft.get(set))
      .filter((set) => present(set).length && (set.type === "CNAME") !== (type === "CNAME"));
  const restore = (old) => {
    const now = draft.get(old);
    draft.put(now, {
      ttl: old.data.length ? old.ttl : now.ttl,
      data: aligned((now.was ?? now).data, old.data),
    });
  };
  const notes = [];
  const title = draft.changes.size ? "" : `To undo the save of ${when(entry.at_ms)}, save `;
  // Deletions first: they may make room for a CNAME.
  for (const old of [...sets.values()].sort((a, b) => Math.sign(a.data.length) - Math.sign(b.data.length))) {
    const [key, rivals] = [keyOf(old), rivalsOf(old)];
    const may = [old, ...rivals].every((set) => draft.mayChange(set));
    if (same(old, draft.get(old))) continue;
    if (may && !rivals.length && !draft.changes.has(key) && same(then.get(key), draft.stored(old))) {
      restore(old);
      continue;
    }
    const last = later.find((each) => [...each.removed, ...each.added].some(({ name }) => name === old.name));
    const since = last ? `${whoIs(last.by)} changed it again ${when(last.at_ms)}` : "it has changed since";
    const text = `${nameIn(draft.zone, old.name)} ${old.type} stays as it is: ${may ? since : "you may not change it"}.`;
    const mend = () => {
      draft.announce("close");
      for (const set of [...rivalsOf(old).map((each) => ({ ...each, data: [] })), old]) restore(set);
      notes.splice(notes.indexOf(left), 1);
      draft.keep();
    };
    const left = [text, may && "Put the old one back, too", mend];
    notes.push(left);
  }
  if (!draft.changes.size && !notes.length) return tell("These records are as they were before that save.");
  draft.undoing = { number: entry.number, title, notes };
  draft.keep();
  refocus(document.querySelector(".dock h2"));
  return say("The undo is prepared. Look at the changes, then save them.");
}
