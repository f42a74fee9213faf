// The records of a zone together with the user's unsaved changes, which are kept in local storage.
//
// An RRset (`set` in the code) is `{name, type, ttl, data, comments}`. A change is an RRset with an extra
// field `was`, the `{ttl, data, comments}` on which the edit was based. `data[i]` replaces `was.data[i]`, or
// is null if that record is deleted. New records are appended. An RRset at a reverse name also has the
// `address` that the name stands for, and a change lists what the node has yet to read (reading.js).
//
// In a variant, a change with `isReset` makes its RRset follow the zone again (see views/origins.js).
//
// RRsets and changes are immutable, so views can cache rendered rows by object identity.

import { json } from "../../api.js";
import { mayWriteIn } from "../../rights.js";
import { isOwnedKey, ownedKey, session, warnBeforeUnload } from "../../session.js";
import { zoneRoute } from "../hosts.js";
import { fullName } from "../views/names.js";
import { fromApi, isDisabled } from "./values.js";

const MAX_PAGES = 50; // A page has 1,000 names. Names beyond the last page are fetched on demand.
/** After loading all records, wait 10 × the duration of the load before reloading. */
const RELOAD_IDLE_FACTOR = 10;

/** Unsaved changes by zone route. Drafts of one zone share them, because a save can outlive its page. */
const changesByZone = new Map();
/** Routes whose changes could not be written to local storage. The browser warns before they are lost. */
const unpersistedZones = new Set();

function loadChanges(path) {
  if (unpersistedZones.has(path)) return;
  try {
    changesByZone.set(path, new Map(JSON.parse(localStorage.getItem(ownedKey(path)))));
  } catch {
    changesByZone.set(path, new Map()); // `persist` detects that storage is unavailable.
  }
}

window.addEventListener("storage", ({ key }) => {
  for (const path of changesByZone.keys()) if (isOwnedKey(key, path)) loadChanges(path);
});
warnBeforeUnload(() => unpersistedZones.size > 0);

export const rrsetKey = ({ name, type }) => `${name} ${type}`;
export const liveRecords = (set) => [...new Set(set.data)].filter((data) => data !== null);
export const servedRecords = (set) => liveRecords(set).filter((data) => !isDisabled(data));

/** Return true if two RRsets have the same records. The SOA serial is ignored, as every change raises it. */
export function sameRecords(a, b, type = a.type) {
  const line = (ttl, data) => `${ttl} ${type === "SOA" ? data.split(" ").toSpliced(2, 1) : data}`;
  const text = (set) => JSON.stringify(liveRecords(set).map(line.bind(null, set.ttl)).sort());
  return text(a) === text(b);
}

/** Return the comments of an RRset or change. Deleting all records of an RRset deletes its comments too. */
export function liveComments(set) {
  const isDeleted = set.data.length > 0 && !liveRecords(set).length;
  return isDeleted ? [] : (set.comments ?? []);
}

export const sameComments = (a, b) => JSON.stringify(liveComments(a)) === JSON.stringify(liveComments(b));
export const sameContent = (a, b) => sameRecords(a, b) && sameComments(a, b) && a.isReset === b.isReset;

/** Order `data` so that unchanged records keep their index in `old` and new records fill the gaps. */
export function alignRecords(old, data) {
  const fresh = data.filter((item) => !old.includes(item));
  return [...old.map((item) => (data.includes(item) ? item : (fresh.shift() ?? null))), ...fresh];
}

/**
 * Return a row for each record of an RRset or change. Its `state` is "", "new", "changed" or "deleted".
 * The first row stands for the comments too. An RRset that has only comments, or that a view hides, gets a
 * row with empty data.
 */
export function recordRows(set) {
  const was = set.was ?? set;
  const hasSameComments = set === was || sameComments(set, was);
  if (!set.data.length && set.state === "hidden")
    return [{ id: `${rrsetKey(set)} 0`, set, at: 0, data: "", state: "" }];
  if (!set.data.length && (liveComments(set).length || !hasSameComments)) {
    let state = hasSameComments ? "" : "changed";
    if (!liveComments(set).length) state = "deleted";
    return [{ id: `${rrsetKey(set)} 0`, set, at: 0, data: "", state }];
  }
  return set.data.map((data, index) => {
    const old = was.data[index];
    const isUnchanged = data === old && set.ttl === was.ttl && (index > 0 || hasSameComments);
    let state = isUnchanged && !set.isReset ? "" : "changed";
    if (old === undefined) state = "new";
    if (data === null) state = "deleted";
    return { id: `${rrsetKey(set)} ${index}`, set, at: index, data: data ?? old, old, state };
  });
}

/**
 * The editing state of one zone. It emits three events:
 *
 *   change  the records or the unsaved changes were modified
 *   close   an open editor must close, because its records are about to be replaced
 *   return  the focus should return to the table
 */
export class Draft extends EventTarget {
  saved = new Map();
  /** The served ALIAS records by name, as `{name, target, addresses}`. `saved` omits their addresses. */
  aliases = new Map();
  /** A number that changes whenever `saved` does. */
  savedVersion = 0;
  /** The serial of `saved`, or null until the first records have loaded. */
  serial = null;
  /** The zone's `annotation_revision` when `saved` was loaded. Comments change it, but not the serial. */
  annotationRevision;
  /** True if `saved` contains every name in the zone. */
  isComplete = false;
  /** True while more pages are being loaded. */
  isLoading = true;
  /** The history entry that `changes` would undo, as `{number, title, notes}`. */
  pendingUndo = null;
  /** Conflicts by RRset key, as `{theirs, by, at_ms, pick}`. */
  conflicts = new Map();
  /** The key of the RRset that is open in the editor. */
  editing = null;
  /** The validation error from the latest dry run or save, as `{key, where, text}`. */
  fault = null;
  /** The name in the filter. Its records are fetched even if the zone is too large to load completely. */
  filteredName = null;
  #loadId = 0;
  #nextReloadAt = 0;

  constructor(zone, signal) {
    super();
    Object.assign(this, { zone, signal, path: zoneRoute(fullName(zone)) });
    this.dryRunPath = this.path.replace("/v1/", "/v1/dry-run/");
    loadChanges(this.path);
    window.addEventListener("storage", ({ key }) => isOwnedKey(key, this.path) && this.emit(), { signal });
    session.addEventListener("renew", () => this.changes.size && this.mayChange() && this.persist(), {
      signal,
    });
  }

  get changes() {
    return changesByZone.get(this.path);
  }

  get isPersisted() {
    return !unpersistedZones.has(this.path);
  }

  emit(name = "change") {
    this.dispatchEvent(new Event(name));
  }

  /** Drop changes that the zone already contains, write the rest to local storage, and emit "change". */
  persist() {
    for (const [key, change] of this.changes)
      if (this.isLoaded(key) && sameContent(change, this.stored(change))) this.changes.delete(key);
    unpersistedZones.delete(this.path);
    try {
      const key = ownedKey(this.path);
      if (this.changes.size) localStorage.setItem(key, JSON.stringify([...this.changes]));
      else localStorage.removeItem(key);
    } catch {
      if (this.changes.size) unpersistedZones.add(this.path);
    }
    this.emit();
  }

  /** Return true if the user may change this RRset or, without an argument, any RRset. */
  mayChange({ name, type } = {}) {
    const { zone } = this;
    if (zone.view && type === "SOA") return false; // A variant has the SOA record of its zone.
    return !zone.secondary && !zone.presigned && mayWriteIn(zone, "record", name, type);
  }

  isLoaded(key) {
    return this.isComplete || this.saved.has(key);
  }

  stored({ name, type }) {
    return this.saved.get(rrsetKey({ name, type })) ?? { name, type, ttl: 0, data: [], comments: [] };
  }

  /** Return the RRset with this name and type, with unsaved changes applied. */
  get(target) {
    return this.changes.get(rrsetKey(target)) ?? this.stored(target);
  }

  /** Return all RRsets, with unsaved changes applied. */
  sets() {
    return [...new Map([...this.saved, ...this.changes]).values()];
  }

  /** Record new `data`, a new `ttl` or new `comments` for an RRset. Call `persist` afterwards. */
  put(set, { data = set.data, ttl = set.ttl, comments = set.comments, typed = set.typed } = {}) {
    const was = set.was ?? { ttl: set.ttl, data: set.data, comments: set.comments };
    data = data.filter((item, index) => item !== null || index < was.data.length);
    const change = { name: set.name, type: set.type, address: set.address, was, ttl, data, comments, typed };
    if (sameContent(change, was)) this.changes.delete(rrsetKey(set));
    else this.changes.set(rrsetKey(set), change);
  }

  /** Record that an RRset of a variant will follow the zone again. Call `persist` afterwards. */
  reset(target) {
    const {
      name,
      type,
      ttl,
      data,
      comments,
      zone_data: zoneData = [],
      zone_ttl: zoneTtl,
    } = this.stored(target);
    const was = { ttl, data, comments };
    const inherited = { ttl: zoneData.length ? (zoneTtl ?? 0) : ttl, data: alignRecords(data, zoneData) };
    this.changes.set(rrsetKey(target), { name, type, was, ...inherited, comments, isReset: true });
  }

  /** Update a saved RRset with the contents that the node reported. */
  updateSaved({ name, type }, current) {
    this.#loadId++; // Invalidate any load in progress, which has older records.
    const set = { name, type, ttl: current.ttl, data: liveRecords(current), comments: liveComments(current) };
    set.address = current.address ?? this.stored(set).address;
    this.saved.set(rrsetKey(set), set);
    this.savedVersion++;
  }

  /** Load all records. On the first load, the first page is shown before the rest arrive. */
  async load() {
    const loadId = ++this.#loadId;
    const startedAt = Date.now();
    const isFirst = this.serial === null;
    const revision = this.zone.annotation_revision;
    const rrsets = [];
    this.#nextReloadAt = Infinity;
    try {
      for (let pages = 1, serial, page; !page || (page.more && pages <= MAX_PAGES); pages++) {
        page = await this.#read(page ? { after: rrsets.at(-1).name } : {});
        serial ??= page.serial;
        rrsets.push(...page.records);
        if (page.more && pages === MAX_PAGES) rrsets.push(...(await this.#readFilteredName()));
        if (loadId !== this.#loadId) return;
        this.isLoading = page.more && pages < MAX_PAGES;
        if (!this.isLoading) this.annotationRevision = revision;
        if (!this.isLoading) this.#setSaved(rrsets, serial, !page.more);
        else if (isFirst && pages === 1) this.#setSaved(rrsets, 0, false);
      }
    } finally {
      this.#nextReloadAt = Date.now() + RELOAD_IDLE_FACTOR * (Date.now() - startedAt);
    }
  }

  /** Reload the records if the zone has changed, unless they were loaded very recently. */
  async refresh(zone) {
    this.zone = zone;
    const hasChanged = zone.serial !== this.serial || zone.annotation_revision !== this.annotationRevision;
    if (hasChanged && Date.now() >= this.#nextReloadAt) await this.load();
  }

  async loadFilteredName() {
    const records = await this.#readFilteredName();
    this.#setSaved([...this.saved.values(), ...records], this.serial, this.isComplete);
  }

  async #readFilteredName() {
    // The filter text may not be a valid name, which gives status 422.
    return (await this.#read({ name: this.filteredName }, [422])).records ?? [];
  }

  async #read(query, allowedStatuses) {
    const params = new URLSearchParams({ ...query, inactive: true, consistency: "stale" });
    const page = await json(`${this.path}/records?${params}`, { signal: this.signal, allowedStatuses });
    return { ...page, records: page.records?.map(fromApi) };
  }

  #setSaved(sets, serial, isWhole) {
    const isServedAlias = ({ type, data }) => type === "ALIAS" && !data.every(isDisabled);
    const aliases = new Map();
    for (const set of sets.filter(isServedAlias)) {
      // An RRset that is taken over from `saved` comes without its addresses.
      const addresses = set === this.saved.get(rrsetKey(set)) ? this.aliases.get(set.name).addresses : [];
      aliases.set(set.name, { name: set.name, target: servedRecords(set)[0], addresses });
    }
    const saved = new Map();
    for (const set of sets) {
      const old = this.saved.get(rrsetKey(set));
      const isDerived = aliases.has(set.name) && ["A", "AAAA"].includes(set.type);
      const isUnchanged = old?.ttl === set.ttl && `${old.data}` === `${set.data}` && sameComments(old, set);
      const hasSameOrigin = old?.state === set.state && `${old?.zone_data}` === `${set.zone_data}`;
      const alias = aliases.get(set.name);
      if (isDerived) alias.addresses = [...new Set([...alias.addresses, ...servedRecords(set)])];
      else saved.set(rrsetKey(set), isUnchanged && hasSameOrigin ? old : set);
    }
    Object.assign(this, { saved, aliases, serial, isComplete: isWhole });
    this.savedVersion++;
    this.persist();
  }
}
