// One key of the key-value store: its value as whatever it is, its revisions, its lease, and what can be done with it.

import { json, send } from "../api.js";
import { button, difference, tell } from "../changes.js";
import { dialog } from "../dialog.js";
import { badge, copier, download, empty, facts, failed, h, note, refocus, show } from "../dom.js";
import { asText, count, counted, dump, duration, keyText, octets, size } from "../format.js";
import { mayWrite } from "../rights.js";
import { edit, laidOut } from "./editor.js";
import { change, drafts, read } from "./store.js";
import { tabs } from "./tabs.js";

const TEXT = 65_536; // characters of a value that are shown

/** `element` shows a key, `below` the bar of its editor. `edited` hears when an editor opens or closes. */
export class Value {
  key = null;
  element = h("section", { class: "detail", "aria-label": "Value" });
  below = h("div", { class: "below" });

  constructor(signal, edited) {
    Object.assign(this, { signal, edited });
    show(this.element, empty("No key is chosen", "Choose one in the list to see its value."));
  }

  /** Show a change of the key, unless it is being edited or an earlier value is shown. */
  follow = () => this.isEditing || this.revision !== undefined || this.choose(this.key, undefined, false);

  /** Show a key as it is now or was at a revision, or else its unsaved value. */
  async choose(key, revision, takesFocus = true) {
    Object.assign(this, { key, revision, isEditing: false, takesFocus: takesFocus || this.takesFocus });
    if (drafts.has(key)) return this.#edit(drafts.get(key));
    const reading = (this.reading = this.#read(key, revision));
    const content = await reading;
    if (reading !== this.reading || this.signal.aborted) return;
    const held = this.element.contains(document.activeElement) && document.activeElement.textContent;
    const title = h("h2", { class: "mono", tabindex: "-1" }, keyText(key));
    const back = button("Back to the newest", () => this.choose(key), { class: "plain" });
    const asOf = revision !== undefined && note(badge("warn", `As of revision ${count(revision)}. `), back);
    show(this.element, h("header", null, title, copier(keyText(key), "the key")), asOf, content);
    show(this.below);
    this.edited();
    const same = [...this.element.querySelectorAll("button, pre")].find((each) => each.textContent === held);
    if (this.takesFocus) title.focus();
    else if (held !== false) refocus(same ?? title);
    this.takesFocus = false;
  }

  async #read(key, revision) {
    try {
      const entry = await read(key, { revision, signal: this.signal });
      if (!entry) return empty("There is no such key");
      // Where the lease has keys that the token may not read, its number is all that is known.
      return this.#entry(key, entry, entry.lease && (await this.#lease(entry.lease).catch(() => null)));
    } catch (error) {
      return failed(
        error.code === "compacted" ? "That value is no longer kept" : "The key can’t be read",
        error,
      );
    }
  }

  #lease(number) {
    return json(`/v1/leases/${number}?consistency=stale`, { signal: this.signal });
  }

  #edit(draft) {
    const key = this.key;
    [this.isEditing, this.reading] = [true, null];
    edit(this, draft, () => (this.key === key ? this.choose(key) : this.edited()));
    this.edited();
  }

  #entry(key, entry, lease) {
    const [value, isOld] = [octets(entry.value), this.revision !== undefined];
    const why = !mayWrite("key", key)
      ? "You may read this key. Saving needs the right to write it."
      : /^\.\.?$/.test(key) && "Browsers can’t change a key of this name.";
    const remove = async () => {
      const was = { ...entry, ttl_ms: lease?.ttl_ms };
      const report = await change(key, was, null, this.follow).catch((error) => {
        throw error.status === 409 ? new Error("Not deleted: somebody has just changed this key.") : error;
      });
      await this.choose(key);
      report();
    };
    const begin = async () => this.#edit({ was: isOld ? await read(key) : entry, value: entry.value });
    const name = keyText(key).split("/").pop() || "value";
    const buttons = [
      !why && button(isOld ? "Bring this value back" : "Edit", begin, { class: "primary" }),
      entry.version > 1 && button("The value before", () => this.choose(key, entry.mod_revision - 1)),
      button("Download", () => download(value, name)),
      !why && !isOld && button("Delete", remove),
    ];
    const mayEnd = lease?.attached?.every((each) => mayWrite("key", atob(each)));
    const ends = [
      lease ? `in about ${duration(lease.remaining_ms)}, unless ` : "with ",
      `lease ${entry.lease}${lease ? " is renewed " : ""}`,
      mayEnd && button("End the lease…", () => this.#end(entry.lease), { class: "plain" }),
    ];
    return [
      preview(value, { first: this.tab, chosen: (title) => (this.tab = title) }),
      h("p", { class: "buttons" }, buttons),
      why && note(why),
      facts([
        ["Size", size(value.length)],
        ["Written", `${counted(entry.version, "time")}, last at revision ${count(entry.mod_revision)}`],
        ["Created", `at revision ${count(entry.create_revision)}`],
        entry.lease && ["Ends", ends],
      ]),
    ];
  }

  async #end(number) {
    const { keys, attached = [] } = await this.#lease(number);
    const content = [
      h("p", null, `This deletes ${counted(keys, "key")} at once, and can’t be undone.`),
      difference(
        attached.map((key) => ["-", keyText(atob(key))]),
        "Keys of the lease",
      ),
      note("A program that holds this lease loses its locks and registrations."),
    ];
    const run = () => send("DELETE", `/v1/leases/${number}`);
    const options = { action: `Delete ${counted(keys, "key")}`, danger: true, run, signal: this.signal };
    if (!(await dialog(`End lease ${number}?`, content, options))) return;
    await this.choose(this.key);
    tell(`Lease ${number} has ended.`);
  }
}

/** A value as JSON laid out, as text, and as octets: whichever it is. */
function preview(value, choice) {
  if (!value.length) return note("The value is empty.");
  const text = asText(value);
  const block = (kind, shown) => {
    const rest = shown.length > TEXT && "\n… Download has the rest.";
    return h("pre", { class: kind, tabindex: "0" }, shown.slice(0, TEXT), rest);
  };
  const formatted = laidOut(text);
  const parts = [
    formatted !== null && ["JSON", () => block("value", formatted)],
    text !== null && ["Text", () => block("value", text)],
    ["Bytes", () => block("dump", dump(value))],
  ];
  return tabs("Forms of the value", parts.filter(Boolean), choice);
}
