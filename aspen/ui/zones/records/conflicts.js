// Unsaved changes of records that somebody else has changed meanwhile: the question, and what was chosen.

import { h } from "../../dom.js";
import { check, input } from "../../form.js";
import { when } from "../wording.js";
import { aligned, keyOf, present, same } from "./draft.js";
import { nameIn } from "./names.js";
import { whoIs } from "./undo.js";
import { SINGLE, lasting, shown } from "./values.js";

/** Their set with my changes made to it; null if we have touched the same record. */
function merged(mine, theirs) {
  const gone = mine.was.data.filter((data) => !mine.data.includes(data));
  const added = present(mine).filter((data) => !mine.was.data.includes(data));
  if (gone.some((data) => !theirs.data.includes(data)) || SINGLE.includes(mine.type)) return null;
  const ttl = mine.ttl === mine.was.ttl && theirs.data.length ? theirs.ttl : mine.ttl;
  const both = { ...mine, ttl, data: [...theirs.data.filter((data) => !gone.includes(data)), ...added] };
  return same(both, mine) || same(both, theirs) ? null : both;
}

/** A change whose set is no longer as it `was`, as `{mine, theirs, by, at_ms, pick}`; null for any other. A choice
    holds for the records that were shown with it. */
export function conflictOf(draft, mine) {
  const [key, theirs] = [keyOf(mine), draft.stored(mine)];
  if (!draft.knows(key) || same(theirs, mine.was)) return null;
  const told = draft.conflicts.get(key);
  return { ...(told && same(theirs, told.theirs) && told), mine, theirs };
}

/** The changes to send: of a conflict, what was chosen. */
export function decided(draft) {
  return [...draft.changes.values()].flatMap((mine) => {
    const { theirs, pick } = conflictOf(draft, mine) ?? {};
    if (!pick || pick === "theirs") return pick ? [] : mine;
    const [set, { ttl, data }] = [(pick === "both" && merged(mine, theirs)) || mine, theirs];
    return { ...set, was: { ttl, data }, data: aligned(data, present(set)) };
  });
}

export function question(draft, conflict) {
  const [{ mine, theirs, by, at_ms }, key] = [conflict, keyOf(conflict.mine)];
  const ttls = new Set([mine, theirs, mine.was].filter((set) => present(set).length).map(({ ttl }) => ttl));
  const value = (set) => {
    const data = present(set).map((each) => shown(mine.type, each));
    const time = ttls.size > 1 && ` for ${lasting(set.ttl)}`;
    return data.length ? [h("code", null, data.join(", ")), time] : "no record";
  };
  const option = (pick, set, why) => {
    const onchange = () => (draft.conflicts.set(key, { ...conflict, pick }), draft.announce());
    const state = { checked: conflict.pick === pick, "data-key": `${key} ${pick}` };
    const radio = input({ type: "radio", name: key, onchange, ...state });
    return set && check([value(set), " ", h("span", { class: "quiet" }, why)], radio);
  };
  const what = h("code", null, `${nameIn(draft.zone, mine.name)} ${mine.type}`);
  return h("fieldset", null, [
    h("legend", null, what, " was ", value(mine.was), " when you began. What shall it be?"),
    option("theirs", theirs, by ? `as ${whoIs(by)} saved it ${when(at_ms)}` : "as it is saved now"),
    option("mine", mine, "as you typed it"),
    option("both", merged(mine, theirs), "with both changes"),
  ]);
}
