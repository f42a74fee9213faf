// Detects and resolves conflicts between unsaved changes and changes that someone else has saved.

import { h } from "../../dom.js";
import { input, labelledCheck } from "../../form.js";
import { formatRelativeTime } from "../wording.js";
import { alignRecords, liveComments, liveRecords, rrsetKey, sameComments, sameContent } from "./draft.js";
import { displayNameIn } from "./names.js";
import { authorName } from "./undo.js";
import { displayComments, displayRdata, formatTtl, SINGLETON_TYPES } from "./values.js";

/**
 * Apply the local edits to the stored RRset. Returns null if they overlap or if merging adds no new option.
 */
function merge(mine, theirs) {
  const removed = mine.was.data.filter((data) => !mine.data.includes(data));
  const added = liveRecords(mine).filter((data) => !mine.was.data.includes(data));
  if (removed.some((data) => !theirs.data.includes(data)) || SINGLETON_TYPES.includes(mine.type)) return null;
  const ttl = mine.ttl === mine.was.ttl && theirs.data.length ? theirs.ttl : mine.ttl;
  const hasEditedComments = !sameComments(mine, mine.was);
  if (hasEditedComments && !sameComments(theirs, mine.was)) return null;
  const { comments } = hasEditedComments ? mine : theirs;
  const data = [...theirs.data.filter((item) => !removed.includes(item)), ...added];
  const both = { ...mine, ttl, data, comments };
  return sameContent(both, mine) || sameContent(both, theirs) ? null : both;
}

/**
 * Return `{mine, theirs, by, at_ms, pick}` if the stored RRset differs from the one that the change was based
 * on, or else null. The user's choice (`pick`) is discarded if the stored RRset changes again.
 */
export function findConflict(draft, mine) {
  const key = rrsetKey(mine);
  const theirs = draft.stored(mine);
  if (!draft.isLoaded(key) || sameContent(theirs, mine.was)) return null;
  const previous = draft.conflicts.get(key);
  return { ...(previous && sameContent(theirs, previous.theirs) && previous), mine, theirs };
}

/** Return the changes to send, with each conflict resolved as the user chose. */
export function resolvedChanges(draft) {
  return [...draft.changes.values()].flatMap((mine) => {
    const { theirs, pick } = findConflict(draft, mine) ?? {};
    if (!pick) return mine;
    if (pick === "theirs") return [];
    const set = (pick === "both" && merge(mine, theirs)) || mine;
    const { ttl, data, comments } = theirs;
    return { ...set, was: { ttl, data, comments }, data: alignRecords(data, liveRecords(set)) };
  });
}

export function conflictPrompt(draft, conflict) {
  const { mine, theirs, by, at_ms } = conflict;
  const key = rrsetKey(conflict.mine);
  const ttls = new Set(
    [mine, theirs, mine.was].filter((set) => liveRecords(set).length).map(({ ttl }) => ttl),
  );
  const value = (set) => {
    const data = liveRecords(set).map((item) => displayRdata(mine.type, item));
    const ttlText = ttls.size > 1 && ` (TTL ${formatTtl(set.ttl)})`;
    const comments = displayComments({ comments: liveComments(set) }).map((text) => ` ${text}`);
    return [data.length ? [h("code", null, data.join(", ")), ttlText] : "no record", comments];
  };
  const option = (pick, set, description) => {
    const onchange = () => {
      draft.conflicts.set(key, { ...conflict, pick });
      draft.emit();
    };
    const state = { checked: conflict.pick === pick, "data-key": `${key} ${pick}` };
    const radio = input({ type: "radio", name: key, onchange, ...state });
    return set && labelledCheck([value(set), " ", h("span", { class: "quiet" }, description)], radio);
  };
  const rrsetLabel = h("code", null, `${displayNameIn(draft.zone, mine.name)} ${mine.type}`);
  return h("fieldset", null, [
    h(
      "legend",
      null,
      rrsetLabel,
      " was originally ",
      value(mine.was),
      ". Which version do you want to keep?",
    ),
    option(
      "theirs",
      theirs,
      by ? `saved by ${authorName(by)} ${formatRelativeTime(at_ms)}` : "stored version",
    ),
    option("mine", mine, "your version"),
    option("both", merge(mine, theirs), "merge both"),
  ]);
}
