// The records of a zone, and the unsaved changes of them, which this browser keeps.
//
// A set is `{name, type, ttl, data}`, all records of one name and type. A change is a set with `was`, the `{ttl, data}`
// that its author saw. `data[i]` takes the place of `was.data[i]`, null if that is deleted; new records follow.
// Neither is ever altered, so whoever has drawn one can tell by its identity whether that still holds.

import { json } from "../../api.js";
import { mayWriteIn } from "../../rights.js";
import { zoneRoute } from "../hosts.js";
import { orderOf } from "./names.js";

const PAGES = 50; // of 1,000 names; further names are asked for one by one
const REST = 10; // times as long as reading all records took, before they are read again

/** A zone's route → its changes. All its drafts share them, since one may still save when its page is left. */
const unsaved = new Map();
/** The routes whose changes the browser couldn't store. They last as long as the page, which asks before it closes. */
const unkept = new Set();

function recall(path) {
  if (unkept.has(path)) return;
  try {
    unsaved.set(path, new Map(JSON.parse(localStorage.getItem(path))));
  } catch {
    unsaved.set(path, new Map()); // `keep` notices that nothing can be stored
  }
}

window.addEventListener("storage", ({ key }) => unsaved.has(key) && recall(key));
window.addEventListener("beforeunload", (event) => unkept.size && event.preventDefault());

export const keyOf = ({ name, type }) => `${name} ${type}`;
export const present = (set) => [...new Set(set.data)].filter((data) => data !== null);

/** Whether two sets have the same records. The serial of an SOA, which every change raises, doesn't count. */
export function same(one, other, type = one.type) {
  const line = (ttl, data) => `${ttl} ${type === "SOA" ? data.split(" ").toSpliced(2, 1) : data}`;
  const text = (set) => JSON.stringify(present(set).map(line.bind(null, set.ttl)).sort());
  return text(one) === text(other);
}

/** The records `data`, each in the place that it has in `old`; others take the places that become free. */
export function aligned(old, data) {
  const fresh = data.filter((each) => !old.includes(each));
  return [...old.map((each) => (data.includes(each) ? each : (fresh.shift() ?? null))), ...fresh];
}

/** Each record of a set or change, with its `state`: "", "new", "changed" or "deleted". */
export function recordsOf(set) {
  const was = set.was ?? set;
  return set.data.map((data, at) => {
    const old = was.data[at];
    const kept = data === old && set.ttl === was.ttl;
    const state = data === null ? "deleted" : old === undefined ? "new" : kept ? "" : "changed";
    return { id: `${keyOf(set)} ${at}`, set, at, data: data ?? old, old, state };
  });
}

/** Its events: "change"; "close" before an editor's records are taken from it; "return" when the focus needs a place. */
export class Draft extends EventTarget {
  saved = new Map();
  /** Of `saved`; null until the first records are there. */
  serial = null;
  /** Whether `saved` has all names. */
  isWhole = false;
  /** Whether further pages are being read. */
  isLoading = true;
  /** `{number, title, notes}` of the save that `changes` undo. */
  undoing = null;
  /** Key → `{theirs, by, at_ms, pick}`: who came between, and what was chosen. */
  conflicts = new Map();
  /** The key of the set that an editor writes, and the rule that a change breaks: `{key, where, text}`. */
  editing = null;
  fault = null;
  /** A name whose records are read even if the zone is too large to be read whole. */
  wanted = null;
  #loads = 0;
  #restsUntil = 0;
  #order = new Map();

  constructor(zone, signal) {
    super();
    Object.assign(this, { zone, signal, path: zoneRoute(zone.name) });
    this.dryPath = this.path.replace("/v1/", "/v1/dry-run/");
    recall(this.path);
    window.addEventListener("storage", ({ key }) => key === this.path && this.announce(), { signal });
  }

  get changes() {
    return unsaved.get(this.path);
  }

  get isKept() {
    return !unkept.has(this.path);
  }

  announce(name = "change") {
    this.dispatchEvent(new Event(name));
  }

  /** Store the changes, but for those that the zone has meanwhile, and have them shown. */
  keep() {
    for (const [key, change] of this.changes)
      if (this.knows(key) && same(change, this.stored(change))) this.changes.delete(key);
    unkept.delete(this.path);
    try {
      if (this.changes.size) localStorage.setItem(this.path, JSON.stringify([...this.changes]));
      else localStorage.removeItem(this.path);
    } catch {
      if (this.changes.size) unkept.add(this.path);
    }
    this.announce();
  }

  /** Without a set: whether there is any that may be changed. */
  mayChange({ name, type } = {}) {
    const { zone } = this;
    return !zone.follows && !zone.presigned && mayWriteIn(zone, "record", name, type);
  }

  knows(key) {
    return this.isWhole || this.saved.has(key);
  }

  stored({ name, type }) {
    return this.saved.get(keyOf({ name, type })) ?? { name, type, ttl: 0, data: [] };
  }

  /** The set of this name and type as it will be. */
  get(place) {
    return this.changes.get(keyOf(place)) ?? this.stored(place);
  }

  /** All sets as they will be, in the order of their names, with those of `instead` in place of theirs. */
  sets(instead = []) {
    const all = [...new Map([...this.saved, ...this.changes, ...instead])];
    for (const [key, { name, type }] of all)
      if (!this.#order.has(key)) this.#order.set(key, `${orderOf(name)}\0${type === "SOA" ? "~" : type}`);
    const ranked = all.map(([key, set]) => [this.#order.get(key), set]);
    return ranked.sort(([one], [other]) => (one < other ? -1 : 1)).map(([, set]) => set);
  }

  /** Make of `set` one with other `data` or another `ttl`. `keep` must follow. */
  put(set, { data = set.data, ttl = set.ttl } = {}) {
    const was = set.was ?? { ttl: set.ttl, data: set.data };
    data = data.filter((each, at) => each !== null || at < was.data.length);
    const change = { name: set.name, type: set.type, was, ttl, data };
    if (same(change, was)) this.changes.delete(keyOf(set));
    else this.changes.set(keyOf(set), change);
  }

  /** Take the node's word for a set. */
  learn({ name, type }, now) {
    this.#loads++; // one that is under way has older records
    this.saved.set(keyOf({ name, type }), { name, type, ttl: now.ttl, data: present(now) });
  }

  /** Read all records. The first time, each page is shown as it comes. */
  async load() {
    const [turn, began, isFirst] = [++this.#loads, Date.now(), this.serial === null];
    const found = [];
    this.#restsUntil = Infinity;
    try {
      for (let pages = 1, serial, page; !page || (page.more && pages <= PAGES); pages++) {
        page = await this.#read(page ? { after: found.at(-1).name } : {});
        serial ??= page.serial;
        found.push(...page.records);
        if (page.more && pages === PAGES) found.push(...(await this.#readWanted()));
        if (turn !== this.#loads) return;
        this.isLoading = page.more && pages < PAGES;
        if (!this.isLoading) this.#take(found, serial, !page.more);
        else if (isFirst && pages === 1) this.#take(found, 0, false);
      }
    } finally {
      this.#restsUntil = Date.now() + REST * (Date.now() - began);
    }
  }

  /** Read them again if the zone has another serial, unless that was done a moment ago. */
  async follow(zone) {
    this.zone = zone;
    if (zone.serial !== this.serial && Date.now() >= this.#restsUntil) await this.load();
  }

  async lookUp() {
    const records = await this.#readWanted();
    this.#take([...this.saved.values(), ...records], this.serial, this.isWhole);
  }

  async #readWanted() {
    // What is typed into the filter needn't be a name.
    return (await this.#read({ name: this.wanted }, [422])).records ?? [];
  }

  #read(query, also) {
    const asked = new URLSearchParams({ ...query, consistency: "stale" });
    return json(`${this.path}/records?${asked}`, { signal: this.signal, also });
  }

  #take(sets, serial, isWhole) {
    const aliases = new Set(sets.filter(({ type }) => type === "ALIAS").map(({ name }) => name));
    const saved = new Map();
    for (const set of sets) {
      const old = this.saved.get(keyOf(set));
      const isDerived = aliases.has(set.name) && ["A", "AAAA"].includes(set.type);
      if (!isDerived)
        saved.set(keyOf(set), old?.ttl === set.ttl && `${old.data}` === `${set.data}` ? old : set);
    }
    Object.assign(this, { saved, serial, isWhole });
    this.keep();
  }
}
