// Reads and writes single keys, and stores unsaved edits. Keys are strings with one character per byte, and
// values are base64.

import { json, send } from "../api.js";
import { notify } from "../changes.js";
import { decodeBase64, keyPath, keyQuery, keyText } from "../format.js";
import { ownedKey, session, warnBeforeUnload } from "../session.js";

const DRAFTS_STORAGE_KEY = "values";

/**
 * Unsaved edits by key, as `{was, value}`: the original entry (null for a new key) and the new value. Values
 * may be secrets, so drafts use session storage, and the browser warns before closing the tab.
 */
export const drafts = new Map();
session.addEventListener("start", () => {
  try {
    for (const [key, draft] of JSON.parse(sessionStorage.getItem(ownedKey(DRAFTS_STORAGE_KEY))) ?? [])
      drafts.set(key, draft);
  } catch {
    // Storage is unavailable, so there are no drafts to restore.
  }
});
session.addEventListener("renew", () => drafts.clear());
warnBeforeUnload(() => drafts.size > 0);

/** Store a draft, or delete it if `draft` is falsy. */
export function setDraft(key, draft) {
  if (draft) drafts.set(key, draft);
  else drafts.delete(key);
  try {
    sessionStorage.removeItem(ownedKey(DRAFTS_STORAGE_KEY));
    if (drafts.size) sessionStorage.setItem(ownedKey(DRAFTS_STORAGE_KEY), JSON.stringify([...drafts]));
  } catch {
    // Storage is unavailable or full. The drafts stay in memory, and the browser warns before unloading.
  }
}

/** Return the link to a folder, optionally with a key selected. */
export function keyLink(prefix, key, separator = "/") {
  const separatorParam = separator !== "/" && `by=${encodeURIComponent(separator)}`;
  const query = [separatorParam, key && `key=${keyQuery(key)}`].filter(Boolean).join("&");
  return `#/keys/${keyPath(prefix)}${query && `?${query}`}`;
}

export function folderOf(key) {
  return key.slice(0, key.lastIndexOf("/") + 1);
}

/** Return a key's entry, optionally at a past revision, or null if the key doesn't exist. */
export async function readKey(key, { revision, signal } = {}) {
  // Use a prefix scan, whose first result is the key itself. In a URL path, the browser would normalize `..`.
  const revisionParam = revision === undefined ? "" : `&revision=${revision}`;
  const { entries } = await json(`/v1/kv?prefix=${keyQuery(key)}&limit=1&consistency=stale${revisionParam}`, {
    signal,
  });
  return entries.find((entry) => atob(entry.key) === key) ?? null;
}

/**
 * Set a key to `{value, lease}`, or delete it if `entry` is null. The write succeeds only if the key was last
 * modified at `revision`, where 0 means that it must not exist.
 */
function writeKey(key, entry, revision) {
  const path = `/v1/kv/${keyQuery(key)}?if_mod_revision=${revision}`;
  return entry
    ? send("PUT", `${path}&lease=${entry.lease ?? 0}`, decodeBase64(entry.value))
    : send("DELETE", path);
}

/** Like `writeKey`, for Undo. An entry with `ttl_ms` gets a new lease if its own is missing or expired. */
export async function restoreKey(key, entry, revision) {
  const writeWithNewLease = async () => {
    const { lease } = await send("POST", "/v1/leases", { ttl_ms: entry.ttl_ms }, { repeatable: true });
    return writeKey(key, { ...entry, lease }, revision);
  };
  const retryIfLeaseExpired = (error) =>
    error.code === "lease_not_found" && entry.ttl_ms ? writeWithNewLease() : Promise.reject(error);
  try {
    await (entry?.ttl_ms && !entry.lease
      ? writeWithNewLease()
      : writeKey(key, entry, revision).catch(retryIfLeaseExpired));
  } catch (error) {
    throw error.status === 409 ? new Error(`Could not undo: ${keyText(key)} has changed again.`) : error;
  }
}

/**
 * Replace the entry `previous` with `value`, or delete it if `value` is null. The key keeps its lease.
 *
 * Returns a function that shows a toast with an Undo button. Undo restores the old entry, using
 * `previous.ttl_ms` if it needs a new lease, and then awaits `onUndone`.
 */
export async function changeKey(key, previous, value, onUndone) {
  const entry = value === null ? null : { value, lease: previous?.lease ?? 0 };
  const { revision } = await writeKey(key, entry, previous?.mod_revision ?? 0);
  const undo = async () => {
    const old = await readKey(key, { revision: revision - 1 });
    await restoreKey(key, old && { ...old, ttl_ms: previous.ttl_ms }, entry ? revision : 0);
    await onUndone();
    notify(`Restored ${keyText(key)}.`);
  };
  return () => notify(`${entry ? "Saved" : "Deleted"} ${keyText(key)}.`, { undo });
}
