// The parts of the record table that only a variant has: where each record comes from, and how to reset it.
//
// A saved RRset of a variant has a `state`, which is called its origin here because rows have a state of
// their own. It is inherited, overridden, added or hidden. `zone_data` and `zone_ttl` are the zone's records.

import { badge, h } from "../../dom.js";
import { displayRdata } from "../records/values.js";

const BADGE_KINDS = { overridden: "well", added: "well", hidden: "off" };

/** Return true if a row is, or will be, more than a copy of the zone's record. */
export const differsFromZone = ({ set }) => set.state !== "inherited";

/** Return true if the RRset is hidden only because it can't share its name with the variant's records. */
function isDisplaced(draft, { name, type, state }) {
  const excludes = (other) => other.type !== type && [type, other.type].includes("CNAME");
  const isOwn = (other) => other.name === name && other.data.length && other.state !== "inherited";
  return state === "hidden" && draft.saved.values().some((other) => isOwn(other) && excludes(other));
}

export function mayReset(draft, set) {
  const stored = draft.stored(set);
  return Object.hasOwn(BADGE_KINDS, stored.state) && !set.isReset && !isDisplaced(draft, stored);
}

const zoneValues = ({ type, zone_data: data = [] }) =>
  data.map((item) => displayRdata(type, item)).join(", ");

/** Render the value of a hidden RRset, which is what the zone has. */
export const hiddenValue = (set) => h("s", null, zoneValues(set));

/** Render how an RRset differs from the zone, if it does. */
export function originRemark(draft, set) {
  const stored = draft.stored(set);
  const remark = (...content) => h("div", { class: "remark" }, content);
  if (set.isReset) return remark("Will follow the zone again.");
  if (set.was || !Object.hasOwn(BADGE_KINDS, stored.state)) return null;
  const label = badge(BADGE_KINDS[stored.state], stored.state);
  if (isDisplaced(draft, stored)) return remark(label, " (a CNAME can’t share its name with other records)");
  return remark(
    label,
    stored.state === "overridden" && stored.zone_data && ` (the zone has ${zoneValues(stored)})`,
  );
}

/** Return the second button of a row: Hide for an inherited record, and Reset for any other saved one. */
export function originButton(draft, { set, state }, label) {
  const button = (verb) => {
    const properties = {
      class: "plain",
      tabindex: -1,
      "data-action": verb,
      "aria-label": `${verb} ${label}`,
    };
    return h("button", properties, verb);
  };
  if (set.state === "inherited") return button("Hide");
  return !state && mayReset(draft, set) && button("Reset");
}
