// The lists of allowed and of denied public keys, which decide who may publish packets.

import { json, send } from "../api.js";
import { button, notify } from "../changes.js";
import { keepCurrent } from "../current.js";
import { dialog } from "../dialog.js";
import { badge, h, loadingState, note, redraw, table, truncatedId } from "../dom.js";
import { field, fieldError, input, labelledCheck } from "../form.js";
import { formatCount } from "../format.js";
import { mayWrite } from "../rights.js";
import { save } from "../save.js";

export const PUBLIC_KEY = /\b[ybndrfg8ejkmcpqxot1uwisza345h769]{51}[yo]\b/;
export const KEY_HINT = "A 52-character z-base-32 key, or a DNS name that contains one.";

const COLUMNS = [["Key"], ["Reason", "wrap"], ["Actions", "act"]];
const MAX_ROWS = 500;
const MAX_REASON_CHARS = 250; // A reason is limited to 1,024 bytes, and a character takes up to 4.
const REFRESH_MS = 4_000;
const LISTS = {
  allowed: {
    title: "Allowed keys",
    verb: "Allow",
    kind: "well",
    status: "This key is on the allow list.",
    rule: "Other keys need a relay token to publish, unless this list is empty and pkarr.open_publishing is on.",
    effect:
      "Other keys can then publish only with a relay token. This turns pkarr.open_publishing off, so that " +
      "stays so even if the list becomes empty.",
  },
  denied: {
    title: "Denied keys",
    verb: "Deny",
    kind: "bad",
    status: "This key is denied and can’t publish.",
    rule: "A denied key can’t publish, even if it is allowed or has a relay token.",
    effect: "The key can no longer publish. Its current packet is served until it expires or is deleted.",
  },
};

/**
 * Return the public key in a field, or throw an error for that field.
 * @param {HTMLInputElement} control
 */
export function enteredKey(control) {
  const text = control.value.trim().toLowerCase();
  const key = PUBLIC_KEY.exec(text)?.[0];
  if (key) return key;
  throw fieldError(
    control,
    text.length === 52
      ? "Not a valid public key. Keys use letters and digits except 0, 2, l and v, and end in y or o."
      : `A public key has 52 characters, not ${text.length}.`,
  );
}

/** @param {string} key */
export const deletePacket = (key) =>
  send("DELETE", `/v1/packets/${key}`, undefined, { allowedStatuses: [404], repeatable: true });

/**
 * Return `statusPanel`, which shows whether `selectedKey` is on a list, and `listPanel` with all its keys.
 * @param {keyof typeof LISTS} name
 * @param {string | undefined} selectedKey
 * @param {AbortSignal} signal
 * @param {() => unknown} onPacketDeleted
 */
export function keyList(name, selectedKey, signal, onPacketDeleted) {
  const { title, verb, kind, status, rule, effect } = LISTS[name];
  const route = `/v1/packets/${name}`;
  const statusPanel = h("div");
  const list = h("div", null, loadingState());
  const load = keepCurrent(list, {
    what: `the ${name} keys`,
    read: () => json(route, { signal }),
    draw,
    signal,
    intervalMs: REFRESH_MS,
  });

  /** @type {(text: string, work: () => unknown, properties?: object) => HTMLElement | false} */
  const action = (text, work, properties) => mayWrite("packets") && button(text, work, properties);

  /** @param {{keys: Record<string, string>}} response */
  function draw({ keys }) {
    if (selectedKey)
      redraw(statusPanel, [keys[selectedKey]], () => keyStatus(selectedKey, keys[selectedKey]));
    const pairs = Object.entries(keys);
    const shown = pairs.slice(0, MAX_ROWS);
    redraw(list, [shown, pairs.length], () => [
      pairs.length ? table(title, COLUMNS, shown.map(cells)) : note(`No ${name} keys.`),
      pairs.length > MAX_ROWS &&
        note(`Showing the first ${MAX_ROWS} of ${formatCount(pairs.length)}. Look up others by public key.`),
    ]);
  }

  /**
   * @param {string} key
   * @param {string | undefined} reason
   */
  function keyStatus(key, reason) {
    const properties = { "data-key": "own" };
    if (reason === undefined) return action(`${verb} this key…`, () => edit(key), properties);
    const text = h("span", null, badge(kind, status), " ", reason);
    const removal = action(`Remove from ${name} keys`, () => remove(key, reason), properties);
    return h("p", { class: "callout denial" }, text, removal);
  }

  /** @param {[string, string]} pair */
  function cells([key, reason]) {
    /** @param {string} text */
    const properties = (text) => ({ class: "small", "aria-label": `${text} ${name} key ${key}` });
    return [
      truncatedId(key, `#/packets/${key}`),
      reason || null,
      [
        action("Edit…", () => edit(key, reason), properties("Edit")),
        " ",
        action("Remove", () => remove(key, reason), properties("Remove")),
      ],
    ];
  }

  /**
   * Change a key's reason, and resolve to the one that it had. Undefined means that the key isn't on the list.
   * @param {string} key
   * @param {string | undefined} seen
   * @param {string | undefined} edited
   */
  async function change(key, seen, edited) {
    /** @param {string | undefined} reason */
    const fields = (reason) => (reason === undefined ? null : { reason });
    const read = async () => fields((await json(route)).keys[key]);
    const subject = { kind: `${name}-key`, name: key, read, labels: { reason: "Reason" } };
    const before = fields(seen);
    await save(subject, before, fields(edited), async (sendIf, changes, current) => {
      const options = { repeatable: true };
      if (edited === undefined) return current && sendIf("DELETE", `${route}/${key}`, undefined, options);
      return "reason" in changes && sendIf("PUT", `${route}/${key}`, edited, options);
    }).catch((error) => {
      throw error.code === "exists" ? new Error(`This key is already ${name}`) : error;
    });
    await load();
    return before?.reason;
  }

  /**
   * Add a key, which the dialog asks for if it is empty, or change the reason of a listed key.
   * @param {string} knownKey
   * @param {string} [seen]
   */
  async function edit(knownKey, seen) {
    const isNew = seen === undefined;
    const keyInput = input({ class: "mono", value: knownKey });
    const reason = input({ maxlength: MAX_REASON_CHARS, value: seen });
    const deletes = input({ type: "checkbox" });
    const content = [
      isNew && h("p", null, effect),
      !knownKey && field("Public key", keyInput, KEY_HINT),
      field("Reason", reason, "A note for other operators."),
      isNew &&
        name === "denied" &&
        labelledCheck("Also delete the current packet. This can’t be undone.", deletes),
    ];
    let savedKey = ""; // If the deletion fails, only that is tried again.
    let original = seen;
    const run = async () => {
      const key = enteredKey(keyInput);
      if (key !== savedKey) original = await change(key, seen, reason.value);
      savedKey = key;
      if (deletes.checked) await deletePacket(key).then(onPacketDeleted);
      // Removing an allowed key wouldn't open publishing again, so it is no undo.
      const undo = name === "denied" || !isNew ? () => undoEdit(key, reason.value, original) : undefined;
      notify(`${key.slice(0, 8)}… is ${name}.`, { undo });
    };
    const heading = isNew ? `${verb} ${knownKey ? "this" : "a"} key?` : "Edit the reason";
    await dialog(heading, content, { action: isNew ? verb : "Save", danger: isNew, run, signal });
  }

  /** @type {(key: string, edited: string, original?: string) => Promise<unknown>} */
  const undoEdit = (key, edited, original) =>
    original === undefined ? remove(key, edited) : change(key, edited, original);

  /**
   * @param {string} key
   * @param {string} reason
   */
  async function remove(key, reason) {
    const removed = await change(key, reason, undefined);
    notify(`${key.slice(0, 8)}… is no longer ${name}.`, { undo: () => change(key, undefined, removed) });
  }

  const add = !selectedKey && action(`${verb} a key…`, () => edit(""), { class: "small" });
  const source = `The setting pkarr.${name}_keys can list further keys.`;
  const head = h("header", { class: "key-list" }, h("h2", null, title), add);
  return { statusPanel, listPanel: h("section", null, head, list, note(rule, " ", source)) };
}
