// The deny list: public keys that are not allowed to publish packets.

import { json, send } from "../api.js";
import { button, notify } from "../changes.js";
import { dialog } from "../dialog.js";
import { badge, errorState, h, note, redraw, rovingFocus, show, table, truncatedId } from "../dom.js";
import { field, input, labelledCheck } from "../form.js";
import { formatCount } from "../format.js";
import { mayWrite } from "../rights.js";

const COLUMNS = [["Key"], ["Reason", "wrap"], ["Actions", "act"]];
const MAX_ROWS = 500;
const MAX_REASON_CHARS = 250; // A reason is limited to 1,024 bytes, and a character takes up to 4.

const deny = (key, reason) => send("PUT", `/v1/packets/denied/${key}`, reason, { repeatable: true });
const remove = (path) => send("DELETE", path, undefined, { allowedStatuses: [404], repeatable: true });

/**
 * Return `statusPanel`, which shows whether `selectedKey` is denied, and `listPanel` with all denied keys.
 */
export function denyList(selectedKey, signal, onPacketDeleted) {
  const statusPanel = h("div");
  const listPanel = h("section");
  const refresh = rovingFocus(listPanel, "a, button");
  const actionButton = (text, work, key, more) =>
    mayWrite("packets") && button(text, work, { "data-key": key, ...more });

  async function load() {
    try {
      const { keys } = await json("/v1/packets/denied", { signal });
      redraw(statusPanel, [keys[selectedKey]], () => selectedKey && renderStatus(keys[selectedKey]));
      redraw(listPanel, keys, () => renderList(Object.entries(keys)));
      refresh();
    } catch (error) {
      listPanel.renderedState = null;
      show(listPanel, errorState("Could not load the deny list", error, load));
    }
  }

  function renderStatus(reason) {
    if (reason === undefined)
      return h("p", { class: "denial" }, actionButton("Deny this key…", confirmDeny, "own"));
    const text = h("span", null, badge("bad", "This key is denied and can’t publish."), " ", reason);
    return h(
      "p",
      { class: "callout denial" },
      text,
      actionButton("Allow", () => allow(selectedKey, reason), "own"),
    );
  }

  function renderList(pairs) {
    const cells = ([key, reason]) => [
      truncatedId(key, `#/packets/${key}`),
      reason || null,
      actionButton("Allow", () => allow(key, reason), key, {
        class: "small",
        "aria-label": `Allow ${key}`,
      }),
    ];
    return [
      h("h2", null, "Denied keys"),
      pairs.length
        ? table("Denied keys", COLUMNS, pairs.slice(0, MAX_ROWS).map(cells))
        : note("No denied keys."),
      pairs.length > MAX_ROWS &&
        note(`Showing the first ${MAX_ROWS} of ${formatCount(pairs.length)}. Look up others by public key.`),
    ];
  }

  async function confirmDeny() {
    const reason = input({ maxlength: MAX_REASON_CHARS });
    const deleteCheckbox = input({ type: "checkbox" });
    const content = [
      h(
        "p",
        null,
        "The key can no longer publish. Its current packet is served until it expires or is deleted.",
      ),
      field("Reason", reason, "A note for other operators."),
      labelledCheck("Also delete the current packet. This can’t be undone.", deleteCheckbox),
    ];
    const run = async () => {
      await deny(selectedKey, reason.value);
      if (deleteCheckbox.checked) await remove(`/v1/packets/${selectedKey}`);
    };
    const isDone = await dialog("Deny this key?", content, { action: "Deny", danger: true, run, signal });
    await Promise.all([load(), deleteCheckbox.checked && onPacketDeleted()]);
    if (isDone) report(selectedKey, reason.value);
  }

  const report = (key, reason) =>
    notify(`${key.slice(0, 8)}… is denied.`, { undo: () => allow(key, reason) });

  async function allow(key, reason) {
    await remove(`/v1/packets/denied/${key}`);
    await load();
    const undo = async () => {
      await deny(key, reason).then(load);
      report(key, reason);
    };
    notify(`${key.slice(0, 8)}… is no longer denied.`, { undo });
  }

  load();
  return { statusPanel, listPanel };
}
