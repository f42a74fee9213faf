// The rows of the record table, in the order that the user has chosen.
//
// The table is redrawn on every keystroke, and a zone can have 50,000 rows. The saved rows are therefore
// sorted only when they change, and the few unsaved rows are merged into them for each redraw.

import { naturalKey, SortOrder } from "../../sorting.js";
import { addressesIn, parseAddress } from "../addresses.js";
import { recordRows, rrsetKey } from "./draft.js";
import { relativeName, sortKey, toUnicode } from "./names.js";
import { displayComments, displayRdata, plainRdata } from "./values.js";

const ADDRESS_TYPES = ["A", "AAAA"];
const TYPES_THAT_MENTION_ADDRESSES = ["TXT", "SPF", "HTTPS", "SVCB", "APL"];
const INDEX_DIGITS = 5;

const SORT_KEYS = {
  Name: (row) => row.rank,
  Type: (row) => row.type,
  // The space puts addresses before all other values.
  Value: (row) => (row.address ? ` ${row.address}` : naturalKey(row.value)),
  TTL: (row) => row.set.ttl,
};

/** Return the addresses that a record points to or mentions. For a PTR record, that is its own address. */
function addressesOf(set, values) {
  if (ADDRESS_TYPES.includes(set.type)) return values.map(parseAddress).filter(Boolean);
  if (TYPES_THAT_MENTION_ADDRESSES.includes(set.type)) return values.flatMap(addressesIn);
  return set.address ? [parseAddress(set.address)] : [];
}

/** Return the rows of an RRset (see `recordRows`), with what is needed to filter, sort and select them. */
function buildRows(set, zoneName) {
  const key = rrsetKey(set);
  const name = relativeName(set.name, zoneName);
  const names = [name, toUnicode(name), set.address ?? ""];
  const comments = displayComments(set).join(" ");
  const setRank = `${sortKey(set.name)}\0${set.type === "SOA" ? "~" : set.type}`;
  return recordRows(set).map(({ id, at, data, old, state }) => {
    const hidden = set.state === "hidden" && set.zone_data;
    const values = hidden || [...new Set([data, old ?? data])].map(plainRdata);
    const addresses = addressesOf(set, values);
    return {
      id,
      set,
      at,
      data,
      old,
      state,
      key,
      type: set.type,
      // Unlike `id`, this still denotes the same record after someone else has changed the RRset.
      selectionId: `${key} ${old ?? data}`,
      rank: `${setRank}\0${String(at).padStart(INDEX_DIGITS, "0")}`,
      names,
      value: displayRdata(set.type, values[0]),
      values,
      address: ADDRESS_TYPES.includes(set.type) ? addresses[0] : undefined,
      addresses,
      text: [...new Set([...names, displayRdata(set.type, data), ...values, comments])]
        .join(" ")
        .toLowerCase(),
      element: null,
    };
  });
}

function countTypes(counts, rows, step) {
  for (const { type } of rows) counts.set(type, (counts.get(type) ?? 0) + step);
}

export class RowIndex {
  /** The rows of each RRset, with their rendered elements. */
  #cache = new WeakMap();
  #merged = { parts: [], rows: [], typeCounts: new Map() };
  #saved = { state: null, rows: [], typeCounts: new Map() };

  constructor(draft, onSort) {
    this.draft = draft;
    this.order = new SortOrder(SORT_KEYS, onSort);
  }

  rowsOf(set) {
    if (!this.#cache.has(set)) this.#cache.set(set, buildRows(set, this.draft.zone.name));
    return this.#cache.get(set);
  }

  /**
   * Return all `rows` in order, and `typeCounts`, the number of rows of each type. Unsaved changes replace
   * saved RRsets, and `overrides` replace both.
   */
  current(overrides = []) {
    const saved = this.#savedRows();
    const unsaved = new Map([...this.draft.changes, ...overrides]);
    if (!unsaved.size) return saved;
    const added = [...unsaved.values()].flatMap((set) => this.rowsOf(set));
    const replacedSets = [...unsaved.keys()].flatMap((key) => this.draft.saved.get(key) ?? []);
    const replaced = new Set(replacedSets.flatMap((set) => this.rowsOf(set)));
    // While the user types in the editor, its overrides keep the result the same.
    const parts = [saved, ...added, ...replacedSets];
    const previous = this.#merged.parts;
    if (parts.length === previous.length && parts.every((part, index) => part === previous[index]))
      return this.#merged;
    const typeCounts = new Map(saved.typeCounts);
    countTypes(typeCounts, replaced, -1);
    countTypes(typeCounts, added, 1);
    const kept = saved.rows.filter(({ key }) => !unsaved.has(key));
    this.#merged = { parts, rows: this.order.merged(kept, added), typeCounts };
    return this.#merged;
  }

  #savedRows() {
    const { draft, order } = this;
    const state = JSON.stringify([draft.savedVersion, order.column, order.isDescending]);
    if (state !== this.#saved.state) {
      const rows = order.sorted([...draft.saved.values()].flatMap((set) => this.rowsOf(set)));
      const typeCounts = new Map();
      countTypes(typeCounts, rows, 1);
      this.#saved = { state, rows, typeCounts };
    }
    return this.#saved;
  }
}
