// The panel that shows one key: its value, revisions, lease and actions.

import { json, send } from "../api.js";
import { button, diffList, notify } from "../changes.js";
import { dialog } from "../dialog.js";
import {
  badge,
  copyButton,
  detailList,
  download,
  emptyState,
  errorState,
  h,
  note,
  refocus,
  show,
} from "../dom.js";
import {
  asText,
  decodeBase64,
  formatCount,
  formatDuration,
  formatSize,
  hexDump,
  keyText,
  pluralize,
} from "../format.js";
import { mayWrite } from "../rights.js";
import { openEditor, prettyJson } from "./editor.js";
import { changeKey, drafts, readKey } from "./store.js";
import { tabs } from "./tabs.js";

const MAX_PREVIEW_CHARS = 65_536;

/** `element` shows the key and `below` the save bar. `onUpdate` is called when a key or editor is opened. */
export class ValuePanel {
  key = null;
  element = h("section", { class: "detail", "aria-label": "Value" });
  below = h("div", { class: "below" });

  constructor(signal, onUpdate) {
    Object.assign(this, { signal, onUpdate });
    show(this.element, emptyState("No key selected", "Select a key to see its value."));
  }

  /** Reload the key, unless it is being edited or a past revision is shown. */
  refresh = () => this.isEditing || this.revision !== undefined || this.open(this.key, undefined, false);

  /** Show a key, optionally at a past revision. If the key has a draft, open the editor instead. */
  async open(key, revision, takesFocus = true) {
    Object.assign(this, { key, revision, isEditing: false, takesFocus: takesFocus || this.takesFocus });
    if (drafts.has(key)) return this.#edit(drafts.get(key));
    const reading = (this.reading = this.#read(key, revision));
    const content = await reading;
    if (reading !== this.reading || this.signal.aborted) return;
    const focusedText = this.element.contains(document.activeElement) && document.activeElement.textContent;
    const title = h("h2", { class: "mono", tabindex: "-1" }, keyText(key));
    const back = button("Show latest", () => this.open(key), { class: "plain" });
    const asOf =
      revision !== undefined && note(badge("warn", `As of revision ${formatCount(revision)}. `), back);
    show(this.element, h("header", null, title, copyButton(keyText(key), "the key")), asOf, content);
    show(this.below);
    this.onUpdate();
    const sameControl = [...this.element.querySelectorAll("button, pre")].find(
      (item) => item.textContent === focusedText,
    );
    if (this.takesFocus) title.focus();
    else if (focusedText !== false) refocus(sameControl ?? title);
    this.takesFocus = false;
  }

  async #read(key, revision) {
    try {
      const entry = await readKey(key, { revision, signal: this.signal });
      if (!entry) return emptyState("Key not found");
      // Reading the lease fails if it has keys that the token can't read. Only its ID is shown then.
      return this.#renderEntry(
        key,
        entry,
        entry.lease && (await this.#readLease(entry.lease).catch(() => null)),
      );
    } catch (error) {
      return errorState(
        error.code === "compacted" ? "This revision has been compacted" : "Could not load the key",
        error,
      );
    }
  }

  #readLease(leaseId) {
    return json(`/v1/leases/${leaseId}?consistency=stale`, { signal: this.signal });
  }

  #edit(draft) {
    const key = this.key;
    this.isEditing = true;
    this.reading = null;
    openEditor(this, draft, () => (this.key === key ? this.open(key) : this.onUpdate()));
    this.onUpdate();
  }

  #renderEntry(key, entry, lease) {
    const value = decodeBase64(entry.value);
    const isOld = this.revision !== undefined;
    const readOnlyReason = !mayWrite("key", key)
      ? "Read-only access. Editing requires write permission for this key."
      : /^\.\.?$/.test(key) && "A key with this name can’t be edited from a browser.";
    const remove = async () => {
      const was = { ...entry, ttl_ms: lease?.ttl_ms };
      const report = await changeKey(key, was, null, this.refresh).catch((error) => {
        throw error.status === 409
          ? new Error("Could not delete the key: someone else has just changed it.")
          : error;
      });
      await this.open(key);
      report();
    };
    const startEditing = async () =>
      this.#edit({ was: isOld ? await readKey(key) : entry, value: entry.value });
    const name = keyText(key).split("/").pop() || "value";
    const buttons = [
      !readOnlyReason && button(isOld ? "Restore this version" : "Edit", startEditing, { class: "primary" }),
      entry.version > 1 && button("Previous version", () => this.open(key, entry.mod_revision - 1)),
      button("Download", () => download(value, name)),
      !readOnlyReason && !isOld && button("Delete", remove),
    ];
    const mayRevoke = lease?.attached?.every((item) => mayWrite("key", atob(item)));
    const expiry = [
      lease ? `in about ${formatDuration(lease.remaining_ms)}, unless ` : "with ",
      `lease ${entry.lease}${lease ? " is renewed " : ""}`,
      mayRevoke && button("Revoke lease…", () => this.#revokeLease(entry.lease), { class: "plain" }),
    ];
    return [
      preview(value, { first: this.tab, onSelect: (title) => (this.tab = title) }),
      h("p", { class: "buttons" }, buttons),
      readOnlyReason && note(readOnlyReason),
      detailList([
        ["Size", formatSize(value.length)],
        [
          "Written",
          `${pluralize(entry.version, "time")}, last at revision ${formatCount(entry.mod_revision)}`,
        ],
        ["Created", `at revision ${formatCount(entry.create_revision)}`],
        entry.lease && ["Expires", expiry],
      ]),
    ];
  }

  async #revokeLease(leaseId) {
    const { keys, attached = [] } = await this.#readLease(leaseId);
    const content = [
      h("p", null, `This deletes ${pluralize(keys, "key")} immediately and can’t be undone.`),
      diffList(
        attached.map((key) => ["-", keyText(atob(key))]),
        "Keys attached to the lease",
      ),
      note("The client that holds this lease loses its locks and service registrations."),
    ];
    const run = () => send("DELETE", `/v1/leases/${leaseId}`);
    const options = { action: `Delete ${pluralize(keys, "key")}`, danger: true, run, signal: this.signal };
    if (!(await dialog(`Revoke lease ${leaseId}?`, content, options))) return;
    await this.open(this.key);
    notify(`Revoked lease ${leaseId}.`);
  }
}

/** Render a value in tabs: as formatted JSON and as text where possible, and as a hex dump. */
function preview(value, tabOptions) {
  if (!value.length) return note("The value is empty.");
  const text = asText(value);
  const block = (kind, shown) => {
    const rest = shown.length > MAX_PREVIEW_CHARS && "\n… Download the value to see the rest.";
    return h("pre", { class: kind, tabindex: "0" }, shown.slice(0, MAX_PREVIEW_CHARS), rest);
  };
  const formatted = prettyJson(text);
  const panels = [
    formatted !== null && ["JSON", () => block("value", formatted)],
    text !== null && ["Text", () => block("value", text)],
    ["Bytes", () => block("dump", hexDump(value))],
  ];
  return tabs("Value format", panels.filter(Boolean), tabOptions);
}
