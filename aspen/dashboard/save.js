// Saves a form without overwriting what someone else has changed in the meantime.
//
// A save gets the object's fingerprint, reads the object, and writes `if_unchanged`, so the node refuses the
// write if anything happens after that read. The read is compared with what the user saw, but only in the
// fields that the user has changed. Someone else's change to any other field is no conflict, and survives.
//
// Records and keys carry their condition in the write itself, as `expected` and `if_mod_revision`.
// No request of a save takes the page's signal, so a save continues when the user leaves the page.

import { json, send } from "./api.js";
import { diffList } from "./changes.js";
import { dialog } from "./dialog.js";
import { h } from "./dom.js";
import { stripDot } from "./format.js";
import { warnBeforeUnload } from "./session.js";

const MAX_ATTEMPTS = 3;

// Closing or reloading the tab would end a save between its requests.
let runningSaves = 0;
warnBeforeUnload(() => runningSaves > 0);

/** @typedef {Record<string, any>} Fields */
/**
 * @typedef {object} Subject An object on the node.
 * @property {string} kind Its kind, as in `GET /v1/fingerprint`.
 * @property {string} name
 * @property {() => Promise<Fields | null | undefined>} read Resolves to its fields, if it exists.
 * @property {Record<string, string>} [labels] What a conflict calls the fields.
 */
/** @typedef {(method: string, path: string, body?: unknown, options?: object) => Promise<any>} Send */

/** @type {(a: unknown, b: unknown) => boolean} */
const isSame = (a, b) => JSON.stringify(a ?? null) === JSON.stringify(b ?? null);

/** @param {string} text */
export const conflictError = (text) => Object.assign(new Error(`Conflict: ${text}`), { code: "conflict" });

/**
 * Return the fields of `edited` that differ from `seen`.
 * @param {Fields | null} seen
 * @param {Fields} edited
 */
export function changedFields(seen, edited) {
  return Object.fromEntries(Object.entries(edited).filter(([name, value]) => !isSame(value, seen?.[name])));
}

/**
 * Resolve to the fingerprint of an object. A form that shows a preview gets it first, and saves with `sendIf`.
 * @param {string} kind
 * @param {string} name
 * @returns {Promise<string>}
 */
export async function fingerprintOf(kind, name) {
  return (await json(`/v1/fingerprint?${new URLSearchParams({ kind, name })}`)).fingerprint;
}

/**
 * Return a `send` that fails with `changed_since` unless the fingerprint is current.
 * @param {string} fingerprint
 * @returns {Send}
 */
export function sendIf(fingerprint) {
  const query = new URLSearchParams({ if_unchanged: fingerprint });
  return (method, path, body, options) =>
    send(method, `${path}${path.includes("?") ? "&" : "?"}${query}`, body, options);
}

/**
 * Change an object from `seen` to `edited`, and resolve to the result of `write`. To create the object, `seen`
 * is null. To delete it, `edited` is null, and all fields of `seen` must be unchanged.
 *
 * `write` makes one request with the `send` that it is given. `changes` has the fields that the user has
 * changed. A route that replaces the whole object needs `{...current, ...changes}`.
 *
 * In a conflict, the user sees both versions and may insist. `seen` then takes the other version, so that an
 * undo restores that. Otherwise this throws an error with the code `conflict`, or `exists` if the object to
 * create is already there.
 *
 * @template Result
 * @param {Subject} subject
 * @param {Fields | null} seen
 * @param {Fields | null} edited
 * @param {(send: Send, changes: Fields, current: Fields | null) => Promise<Result>} write
 * @returns {Promise<Result>}
 */
export async function save(subject, seen, edited, write) {
  runningSaves += 1;
  try {
    return await compareAndWrite(subject, seen, edited, write);
  } finally {
    runningSaves -= 1;
  }
}

/** @type {typeof save} */
async function compareAndWrite(subject, seen, edited, write) {
  const changes = edited ? changedFields(seen, edited) : {};
  for (let attempt = 0; attempt < MAX_ATTEMPTS; attempt++) {
    const fingerprint = await fingerprintOf(subject.kind, subject.name);
    const current = (await subject.read()) ?? null;
    if (!seen && current) throw Object.assign(conflictError("this name is already in use"), { code: "exists" });
    if (seen && edited && !current) throw conflictError("someone else has deleted this");
    if (seen && current) await confirmConflicts(subject, seen, current, edited && changes);
    try {
      return await write(sendIf(fingerprint), changes, current);
    } catch (error) {
      if (/** @type {{code?: string}} */ (error).code !== "changed_since") throw error;
    }
  }
  throw conflictError("someone else keeps changing this. Try again");
}

/**
 * If someone else has changed a field that the user changes or deletes, ask. Throw unless the user insists.
 * @param {Subject} subject
 * @param {Fields} seen
 * @param {Fields} current
 * @param {Fields | null} changes
 */
async function confirmConflicts({ kind, name: objectName, labels = {} }, seen, current, changes) {
  const fields = Object.keys(changes ?? seen).filter(
    (name) => !isSame(current[name], seen[name]) && !(changes && isSame(current[name], changes[name])),
  );
  if (!fields.length) return;
  /** @type {(title: string, before: Fields, after: Fields) => HTMLElement[]} */
  const section = (title, before, after) => [
    h("h3", { class: "diff-title" }, title),
    diffList(
      fields.flatMap((name) => diffLines(labels[name] ?? name, before[name], after[name])),
      title,
    ),
  ];
  const content = [
    section("Their change", seen, current),
    changes && section("What saving yours would change", current, changes),
  ];
  const options = { action: changes ? "Overwrite" : "Delete anyway", cancel: "Back", danger: true };
  // The user may be on another page by now.
  const problem = `someone else has changed ${kind === "config" ? "these settings" : stripDot(objectName)}`;
  if (!(await dialog(`Conflict: ${problem}`, content, options)))
    throw conflictError(`${problem}, so nothing was saved`);
  for (const name of fields) seen[name] = current[name];
}

/**
 * Return the lines of a field's diff. A list has one line for each entry that comes or goes.
 * @param {string} label
 * @param {unknown} before
 * @param {unknown} after
 */
function diffLines(label, before, after) {
  /** @param {unknown} value */
  const entries = (value) =>
    [value ?? []].flat().map((entry) => (typeof entry === "object" ? JSON.stringify(entry) : String(entry)));
  let removed = entries(before).filter((entry) => !entries(after).includes(entry));
  let added = entries(after).filter((entry) => !entries(before).includes(entry));
  if (!removed.length && !added.length) {
    // Only the order differs.
    removed = [entries(before).join(", ")];
    added = [entries(after).join(", ")];
  }
  return [
    ...removed.map((entry) => ["-", `${label}: ${entry}`]),
    ...added.map((entry) => ["+", `${label}: ${entry}`]),
  ];
}
