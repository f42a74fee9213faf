// The keys that may not publish: the list, and how a key gets on it and off it.

import { json, send } from "../api.js";
import { button, tell } from "../changes.js";
import { dialog } from "../dialog.js";
import { badge, failed, h, id, note, redraw, roving, show, table } from "../dom.js";
import { check, field, input } from "../form.js";
import { count } from "../format.js";
import { mayWrite } from "../rights.js";

const COLUMNS = [["Key"], ["Reason", "wrap"], ["Change", "act"]];
const SHOWN = 500;
const REASON_CHARS = 250; // at four bytes each, they fit into the 1,024 of a reason

const put = (key, reason) => send("PUT", `/v1/packets/denied/${key}`, reason, { repeatable: true });
const remove = (path) => send("DELETE", path, undefined, { also: [404], repeatable: true });

/** `own` says whether the key that is `open` is denied, and `all` lists all that are. `deleted` hears of its packet. */
export function denials(open, signal, deleted) {
  const [own, all] = [h("div"), h("section")];
  const refresh = roving(all, "a, button");
  const act = (text, work, key, more) =>
    mayWrite("packets") && button(text, work, { "data-key": key, ...more });

  async function load() {
    try {
      const { keys } = await json("/v1/packets/denied", { signal });
      redraw(own, [keys[open]], () => open && state(keys[open]));
      redraw(all, keys, () => listed(Object.entries(keys)));
      refresh();
    } catch (error) {
      all.drawn = null;
      show(all, failed("The denied keys can’t be read", error, load));
    }
  }

  function state(reason) {
    if (reason === undefined) return h("p", { class: "denial" }, act("Deny this key…", ask, "own"));
    const text = h("span", null, badge("bad", "This key is denied: it can’t publish."), " ", reason);
    return h(
      "p",
      { class: "outlook denial" },
      text,
      act("Allow again", () => allow(open, reason), "own"),
    );
  }

  function listed(pairs) {
    const cells = ([key, reason]) => [
      id(key, `#/packets/${key}`),
      reason || null,
      act("Allow again", () => allow(key, reason), key, {
        class: "small",
        "aria-label": `Allow again ${key}`,
      }),
    ];
    return [
      h("h2", null, "Denied keys"),
      pairs.length
        ? table("Denied keys", COLUMNS, pairs.slice(0, SHOWN).map(cells))
        : note("No key is denied."),
      pairs.length > SHOWN &&
        note(`These are the first ${SHOWN} of ${count(pairs.length)}. Look others up by their key.`),
    ];
  }

  async function ask() {
    const [reason, also] = [input({ maxlength: REASON_CHARS }), input({ type: "checkbox" })];
    const content = [
      h("p", null, "It can’t publish any more. Its packet stays in DNS until it expires or is deleted."),
      field("Reason", reason, "For you and other operators."),
      check("Also delete its packet now. Undo can’t bring that back.", also),
    ];
    const run = async () => {
      await put(open, reason.value);
      if (also.checked) await remove(`/v1/packets/${open}`);
    };
    const isDone = await dialog("Deny this key?", content, { action: "Deny", danger: true, run, signal });
    await Promise.all([load(), also.checked && deleted()]);
    if (isDone) report(open, reason.value);
  }

  const report = (key, reason) => tell(`${key.slice(0, 8)}… is denied.`, { undo: () => allow(key, reason) });

  async function allow(key, reason) {
    await remove(`/v1/packets/denied/${key}`);
    await load();
    const undo = async () => {
      await put(key, reason).then(load);
      report(key, reason);
    };
    tell(`${key.slice(0, 8)}… is no longer denied.`, { undo });
  }

  load();
  return { own, all };
}
