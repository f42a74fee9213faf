// Has the node read the records that the user types, because the rules for names are on the node.
//
// The editor puts a record into the draft at once, so that nothing is lost while the node is slow or down. It
// also lists the record in the change's `typed` field, as `{name, data, ttl}` with the name as it was typed.
// The node's reading then replaces the record. If the node can't read it, the entry gets an `error` instead.
// Changes with such entries are neither checked nor saved.

import { MAX_PARSED, parseInput } from "../parse.js";
import { liveRecords, rrsetKey } from "./draft.js";
import { disabledRdata, isDisabled, plainRdata } from "./values.js";

const READ_DELAY_MS = 150;
const RETRY_DELAY_MS = 2_000;

export const readingKey = ({ name, type, data }) => JSON.stringify([name, type, data]);

const indexOfRecord = (set, data) => set.data.findIndex((item) => item !== null && plainRdata(item) === data);

/** Return the entries of an RRset's `typed` field whose records are still there. */
export function typedIn(set) {
  return (set.typed ?? []).filter(({ data }) => indexOfRecord(set, data) >= 0);
}

/** Return the records that the node hasn't read or can't read, each with its `type` and `change`. */
export function typedRecords(draft) {
  return [...draft.changes.values()].flatMap((change) =>
    typedIn(change).map((entry) => ({ ...entry, type: change.type, change })),
  );
}

/** Replace a typed record with the node's reading of it, which may belong to another RRset. */
function applyReading(draft, record, { name, data, address, error }) {
  const set = draft.get(record.change);
  const index = indexOfRecord(set, record.data);
  const typed = typedIn(set).filter((entry) => entry.data !== record.data);
  if (error) return draft.put(set, { typed: [...typed, { name: record.name, data: record.data, error }] });
  const item = isDisabled(set.data[index]) ? disabledRdata(data) : data;
  if (name === set.name) return draft.put({ ...set, address }, { data: set.data.with(index, item), typed });
  const others = set.data.with(index, null);
  const isLeftEmpty = others.every((other) => other === null);
  draft.put(set, { data: others, typed, comments: isLeftEmpty ? [] : set.comments });
  const target = { ...draft.get({ name, type: set.type }), address };
  const free = target.data.indexOf(null);
  return draft.put(target, {
    data: free < 0 ? [...target.data, item] : target.data.with(free, item),
    ttl: record.ttl ?? (target.data.length ? target.ttl : set.ttl),
    comments: target.comments?.length ? target.comments : set.comments,
  });
}

export class RecordReader {
  #timer = 0;

  constructor(draft) {
    this.draft = draft;
    draft.addEventListener("change", () => this.#schedule(READ_DELAY_MS));
    draft.signal.addEventListener("abort", () => clearTimeout(this.#timer));
    this.#schedule(READ_DELAY_MS);
  }

  /** Read all typed records now. No editor may be open. */
  async finish() {
    const requestCount = Math.ceil(this.#unread().length / MAX_PARSED);
    for (let sent = 0; sent < requestCount; sent++) await this.#read(null);
  }

  #unread() {
    return typedRecords(this.draft).filter(({ error }) => !error);
  }

  #schedule(delayMs) {
    clearTimeout(this.#timer);
    if (!this.#unread().length || this.draft.signal.aborted) return;
    // The header reports node failures. Any other error appears when the user saves.
    const retry = ({ status }) => (status >= 400 && status < 500) || this.#schedule(RETRY_DELAY_MS);
    this.#timer = setTimeout(() => this.#read().catch(retry), delayMs);
  }

  /** A save passes no signal, because it continues when the user leaves the page. */
  async #read(signal = this.draft.signal) {
    const { draft } = this;
    const records = this.#unread()
      .slice(0, MAX_PARSED)
      .map(({ name, type, data }) => ({ name, type, data }));
    const unsaved = [...draft.changes.values()].filter((change) => liveRecords(change).length);
    const names = unsaved.map(({ name }) => name).slice(-MAX_PARSED);
    const { name: zone, view } = draft.zone;
    const parsed = await parseInput({ zone, view, records, unsaved_names: names }, signal);
    const readings = new Map(records.map((record, index) => [readingKey(record), parsed.records[index]]));
    draft.dispatchEvent(new CustomEvent("read", { detail: readings })); // The open editor takes its own.
    const isApplicable = (record) => {
      const reading = readings.get(readingKey(record));
      // An open editor restores the RRsets it has touched on every key, so no record may move into one.
      const staysInPlace = reading?.error || rrsetKey({ ...record, ...reading }) === rrsetKey(record.change);
      return reading && (staysInPlace || draft.editing === null);
    };
    const applicable = this.#unread().filter(isApplicable);
    for (const record of applicable) applyReading(draft, record, readings.get(readingKey(record)));
    if (applicable.length) draft.persist();
  }
}
