// Reads and writes single keys, and keeps what isn't saved yet. Keys have one character per octet; values are base64.

import { json, send } from "../api.js";
import { tell } from "../changes.js";
import { keyPath, keyQuery, keyText, octets } from "../format.js";

const KEPT = "aspen-values";

/** Key → `{was, value}`: the entry that the edit began with (null: none), and what it shall be. Values may be
    secrets, so they stay in this tab, and the browser asks before it closes the tab. */
export const drafts = new Map();
try {
  for (const [key, draft] of JSON.parse(sessionStorage.getItem(KEPT)) ?? []) drafts.set(key, draft);
} catch {
  // A browser that keeps nothing has none.
}
window.addEventListener("beforeunload", (event) => drafts.size && event.preventDefault());

/** Keep a draft; without one, forget it. */
export function keep(key, draft) {
  if (draft) drafts.set(key, draft);
  else drafts.delete(key);
  try {
    sessionStorage.removeItem(KEPT);
    if (drafts.size) sessionStorage.setItem(KEPT, JSON.stringify([...drafts]));
  } catch {
    // They last as long as the page, which asks before it is left.
  }
}

/** The address of a folder, or of a key that is open in it. */
export function link(prefix, key, separator = "/") {
  const by = separator !== "/" && `by=${encodeURIComponent(separator)}`;
  const query = [by, key && `key=${keyQuery(key)}`].filter(Boolean).join("&");
  return `#/keys/${keyPath(prefix)}${query && `?${query}`}`;
}

export function folderOf(key) {
  return key.slice(0, key.lastIndexOf("/") + 1);
}

/** The entry of a key, now or at a revision; null if there is none. */
export async function read(key, { revision, signal } = {}) {
  // Of all keys that begin with it, it is the first. In a path, a browser would make another of `..`.
  const at = revision === undefined ? "" : `&revision=${revision}`;
  const { entries } = await json(`/v1/kv?prefix=${keyQuery(key)}&limit=1&consistency=stale${at}`, { signal });
  return entries.find((each) => atob(each.key) === key) ?? null;
}

/** Set a key to `{value, lease}`, or delete it (null), if it was last changed at `revision` (0: if there is none). */
function write(key, entry, revision) {
  const path = `/v1/kv/${keyQuery(key)}?if_mod_revision=${revision}`;
  return entry ? send("PUT", `${path}&lease=${entry.lease ?? 0}`, octets(entry.value)) : send("DELETE", path);
}

/** As `write`, for an Undo. With `ttl_ms`, the key gets a new lease if it has none, or that has ended. */
export async function restore(key, entry, revision) {
  const anew = async () => {
    const { lease } = await send("POST", "/v1/leases", { ttl_ms: entry.ttl_ms }, { repeatable: true });
    return write(key, { ...entry, lease }, revision);
  };
  const ended = (error) =>
    error.code === "lease_not_found" && entry.ttl_ms ? anew() : Promise.reject(error);
  try {
    await (entry?.ttl_ms && !entry.lease ? anew() : write(key, entry, revision).catch(ended));
  } catch (error) {
    throw error.status === 409 ? new Error(`Nothing was undone: ${keyText(key)} has changed again.`) : error;
  }
}

/** Give the entry `was` a new value, or delete it (null), and give a function that tells so, with an Undo that
    awaits `undone`. The key keeps its lease, or gets a new one for `was.ttl_ms`. */
export async function change(key, was, value, undone) {
  const entry = value === null ? null : { value, lease: was?.lease ?? 0 };
  const { revision } = await write(key, entry, was?.mod_revision ?? 0);
  const undo = async () => {
    const old = await read(key, { revision: revision - 1 });
    await restore(key, old && { ...old, ttl_ms: was.ttl_ms }, entry ? revision : 0);
    await undone();
    tell(`${keyText(key)} is as it was before.`);
  };
  return () => tell(`${entry ? "Saved" : "Deleted"} ${keyText(key)}.`, { undo });
}
