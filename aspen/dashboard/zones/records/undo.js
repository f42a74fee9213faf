// Stages the reverse of a history entry as unsaved changes. To reconstruct the records as they were, it
// starts from the current ones and reverts the history entry by entry, newest first.

import { json, send } from "../../api.js";
import { diffList, notify } from "../../changes.js";
import { dialog } from "../../dialog.js";
import { announce, h, refocus } from "../../dom.js";
import { pluralize } from "../../format.js";
import { conflictError } from "../../save.js";
import { formatRelativeTime } from "../wording.js";
import { alignRecords, liveComments, liveRecords, rrsetKey, sameContent, servedRecords } from "./draft.js";
import { offerToEndChecks } from "./failover.js";
import { findingText, warningList } from "./findings.js";
import { displayNameIn } from "./names.js";
import { PtrOffers } from "./ptr.js";
import { displayComments, displayRdata, formatTtl, fromApi, isDisabled } from "./values.js";

/** Return an author's name as the header would show it. */
export function authorName(by) {
  return ["admin token", "this machine"].includes(by) ? "admin" : by;
}

/** Read one page of the history. */
export function readHistory({ path, signal }, query) {
  return json(`${path}/history?consistency=stale&${new URLSearchParams(query)}`, { signal });
}

/** Return the entry with all its records, if the node still has them and they fit in one response. */
export async function loadFullEntry(draft, entry) {
  if (entry.complete) return entry;
  const response = await readHistory(draft, { serial: entry.serial }).catch((error) => {
    if (error.code !== "not_kept") throw error;
  });
  return response?.changes[0].number === entry.number ? response.changes[0] : entry;
}

/** Return true for the item of a history entry that lists an RRset's comments and disabled records. */
export const isAnnotation = (set) => !set.data.length && set.state !== "hidden";

/**
 * Return a test for the history entry of a save. Its serial isn't enough, because later changes to comments
 * and disabled records repeat it. Such an entry is the save's own only if it has the result of the save.
 */
export function isEntryOfSave(changes, serial) {
  const annotation = (set) => {
    const comments = liveComments(set).map(({ content }) => content);
    return JSON.stringify([liveRecords(set).filter(isDisabled).sort(), comments]);
  };
  const saved = new Map(changes.map((change) => [rrsetKey(change), annotation(change)]));
  return (entry) => {
    if (entry.serial !== serial || entry.kind !== "changed") return false;
    const items = [...entry.removed, ...entry.added];
    if (!items.every(isAnnotation)) return true;
    const added = new Map(entry.added.map((set) => [rrsetKey(set), fromApi(set)]));
    return items.map(rrsetKey).every((key) => saved.get(key) === annotation(added.get(key) ?? { data: [] }));
  };
}

/** Return the diff lines of `{removed, added}`, grouped by name. */
export function entryDiff({ removed, added }, zone) {
  const signedSets = [
    ...removed.map((set) => ["-", fromApi(set)]),
    ...added.map((set) => ["+", fromApi(set)]),
  ];
  return [...Map.groupBy(signedSets, ([, set]) => set.name).values()].flatMap((sets) => {
    const lines = sets.flatMap(([sign, set]) => {
      const { name, type, ttl, data } = set;
      const hasOtherTtl = ([, other]) => other.type === type && other.data.length && other.ttl !== ttl;
      const ttlSuffix = sets.some(hasOtherTtl) ? `  (TTL ${formatTtl(ttl)})` : "";
      const texts = [...data.map((item) => displayRdata(type, item) + ttlSuffix), ...displayComments(set)];
      if (set.state === "hidden") texts.push("(hidden in this view)");
      return texts.map((text) => [sign, displayNameIn(zone, name), type, text]);
    });
    // Both sides list all comments and disabled records of a changed RRset, including the unchanged ones.
    const all = new Set(lines.map((line) => line.join(" ")));
    return lines.filter(([sign, ...cells]) => !all.has([sign === "-" ? "+" : "-", ...cells].join(" ")));
  });
}

/** Revert `entry` in `sets`, a map of RRsets by key. RRsets that are not in the map are ignored. */
function revertEntry(sets, entry) {
  for (const set of entry.added.filter((item) => sets.has(rrsetKey(item)))) {
    const current = sets.get(rrsetKey(set));
    const isAdded = (item) => set.type === "SOA" || set.data.includes(item);
    const reverted = isAnnotation(set)
      ? { data: servedRecords(current), comments: [] }
      : { data: current.data.filter((item) => !isAdded(item)) };
    sets.set(rrsetKey(set), { ...current, ...reverted });
  }
  for (const set of entry.removed.filter((item) => sets.has(rrsetKey(item)))) {
    const current = sets.get(rrsetKey(set));
    const removed = fromApi(set);
    const { comments } = isAnnotation(set) ? removed : current;
    const { ttl } = isAnnotation(set) && servedRecords(current).length ? current : removed;
    sets.set(rrsetKey(set), { ...current, ttl, comments, data: [...current.data, ...removed.data] });
  }
}

/** Preview and run an undo on the node, for changes that the browser can't stage. */
async function undoOnServer(draft, { number, at_ms }) {
  const preview = await send("POST", `${draft.dryRunPath}/undo`, { number });
  const removed = preview.rrsets.flatMap((rrset) => rrset.before ?? []);
  const added = preview.rrsets.flatMap((rrset) => rrset.after ?? []);
  const counts = `removes ${pluralize(preview.removed, "record")} and adds ${pluralize(preview.added, "record")}`;
  const summary = `This immediately ${preview.removed || preview.added ? counts : "makes these changes"}.`;
  const ptrOffers = new PtrOffers();
  ptrOffers.update(preview.ptr);
  const content = [
    h("p", null, summary),
    diffList(entryDiff({ removed, added }, draft.zone)),
    warningList(preview.warnings.map((finding) => [findingText(draft.zone, finding)])),
    ptrOffers.render(),
  ];
  const run = () =>
    send("POST", `${draft.path}/undo`, { number }).catch((error) => {
      throw error.code === "changed_since" ? conflictError(error.message) : error;
    });
  if (
    !(await dialog(`Undo the change made ${formatRelativeTime(at_ms)}?`, content, {
      action: "Undo",
      run,
      wide: true,
    }))
  )
    return;
  const ptrReport = await ptrOffers.save();
  notify(`Undid the change. ${ptrReport}`.trim(), { kind: ptrOffers.hasFailed ? "warn" : "well" });
  if (!draft.signal.aborted) await draft.load();
  await offerToEndChecks(removed);
}

/** Return the newest entries of the history, up to the first that matches `isTarget`. */
async function readHistoryUntil(source, isTarget) {
  const entries = [];
  for (let page; !entries.some(isTarget); entries.push(...page.changes)) {
    if (page && !page.more) throw new Error("this change is no longer in the history");
    page = await readHistory(source, page ? { before: entries.at(-1).number } : {});
  }
  return entries.slice(0, entries.findIndex(isTarget) + 1);
}

/** Stage the undo of the newest entry that matches `isTarget`. Records changed since then are skipped. */
export async function prepareUndo(draft, isTarget) {
  // The toast of a save may outlive the page on which the undo would be staged.
  if (draft.signal.aborted)
    return undoOnServer(draft, (await readHistoryUntil({ path: draft.path }, isTarget)).at(-1));
  draft.emit("close");
  await draft.load();
  const entries = await readHistoryUntil(draft, isTarget);
  // The history of a variant lists what it stores, not what its view shows, so only the node can revert it.
  if (draft.zone.view) return undoOnServer(draft, entries.at(-1));
  const laterEntries = [];
  for (const item of entries) laterEntries.push(await loadFullEntry(draft, item));
  const canUndoLocally = draft.isComplete && laterEntries.every(({ complete }) => complete);
  const entry = laterEntries.pop();
  const items = [...entry.added, ...entry.removed];
  // Restoring an ALIAS also restores the address records derived from it, which the draft doesn't have.
  const aliases = entry.removed
    .filter((set) => set.type === "ALIAS" && !isAnnotation(set))
    .map(({ name }) => name);
  const isAddressOf = (names, { name, type }) => names.includes(name) && /^A+$/.test(type);
  const allAliases = [...aliases, ...draft.aliases.keys()];
  const hasHiddenAnnotation = items.some((set) => isAnnotation(set) && isAddressOf(allAliases, set));
  if (!canUndoLocally || hasHiddenAnnotation) return undoOnServer(draft, entry);

  const affected = items.filter((set) => !isAddressOf(aliases, set));
  const sets = new Map(affected.map((set) => [rrsetKey(set), draft.stored(set)]));
  for (const item of laterEntries) revertEntry(sets, item);
  const afterEntry = new Map(sets);
  revertEntry(sets, entry);
  // In a draft, deleting the last record of an RRset deletes its comments too.
  const keepsOnlyComments = (old) => !old.data.length && old.comments.length && draft.stored(old).data.length;
  if ([...sets.values()].some(keepsOnlyComments)) return undoOnServer(draft, entry);

  const names = Map.groupBy(draft.sets(), ({ name }) => name);
  const cnameConflicts = ({ name, type, data }) =>
    (servedRecords({ data }).length ? (names.get(name) ?? []) : [])
      .map((set) => draft.get(set))
      .filter((set) => servedRecords(set).length && (set.type === "CNAME") !== (type === "CNAME"));
  const restore = (old) => {
    const current = draft.get(old);
    draft.put(current, {
      ttl: old.data.length ? old.ttl : current.ttl,
      data: alignRecords((current.was ?? current).data, old.data),
      comments: old.comments,
    });
  };
  const notes = [];
  const title = draft.changes.size ? "" : `To undo the change made ${formatRelativeTime(entry.at_ms)}, save `;
  // Apply deletions first, because they may make room for a CNAME.
  const rank = (set) => Math.sign(servedRecords(set).length);
  for (const old of [...sets.values()].sort((a, b) => rank(a) - rank(b))) {
    const key = rrsetKey(old);
    const conflicting = cnameConflicts(old);
    const mayEdit = [old, ...conflicting].every((set) => draft.mayChange(set));
    if (sameContent(old, draft.get(old))) continue;
    if (
      mayEdit &&
      !conflicting.length &&
      !draft.changes.has(key) &&
      sameContent(afterEntry.get(key), draft.stored(old))
    ) {
      restore(old);
      continue;
    }
    const last = laterEntries.find((item) =>
      [...item.removed, ...item.added].some(({ name }) => name === old.name),
    );
    const reason = last
      ? `${authorName(last.by)} changed it again ${formatRelativeTime(last.at_ms)}`
      : "it has changed since";
    const why = mayEdit ? reason : "you have no permission to change it";
    const text = `Skipped ${displayNameIn(draft.zone, old.name)} ${old.type}: ${why}.`;
    const forceRestore = () => {
      draft.emit("close");
      for (const set of [...cnameConflicts(old).map((item) => ({ ...item, data: [] })), old]) restore(set);
      notes.splice(notes.indexOf(skippedNote), 1);
      draft.persist();
    };
    const skippedNote = [text, mayEdit && "Restore anyway", forceRestore];
    notes.push(skippedNote);
  }
  if (!draft.changes.size && !notes.length)
    return notify("Nothing to undo: these records already have their previous values.");
  draft.pendingUndo = { number: entry.number, title, notes };
  draft.persist();
  refocus(document.querySelector(".dock h2"));
  return announce("The undo is staged. Review the changes, then save them.");
}
