// The Records tab, which shows a zone's records in a filterable table with inline editing.

import { attempt, button } from "../../changes.js";
import { dialog, menuButton } from "../../dialog.js";
import {
  announce,
  aside,
  badge,
  emptyState,
  h,
  loadingState,
  note,
  refocus,
  row,
  setText,
  show,
  update,
} from "../../dom.js";
import { fieldError, input } from "../../form.js";
import { formatCount, pluralize, stripDot } from "../../format.js";
import { identity } from "../../rights.js";
import { checkPage, failOver } from "../../services/check_changes.js";
import { recordRows, rrsetKey } from "./draft.js";
import { Editor, readTtl, ttlField } from "./editor.js";
import { Grid } from "./grid.js";
import { parseOwner, relativeName, toUnicode } from "./names.js";
import { displayComments, displayRdata, formatTtl, isDisabled, plainRdata } from "./values.js";

const COLUMNS = [["Name", "mono"], ["Type"], ["Value", "mono wrap"], ["TTL"], ["Actions", "act"]];
const FILTER_DEBOUNCE_MS = 600;

/** Return the reason why some or all records can't be edited, or false if all can. */
export function editRestriction(draft) {
  const { secondary, presigned, catalog } = draft.zone;
  if (secondary)
    return `This is a secondary zone. Edit its records on the primary (${secondary.primaries.join(", ")}).`;
  if (presigned)
    return "This zone is presigned. Edit its records on the signing server, then import it again.";
  if (catalog && !draft.mayChange())
    return "Editing the catalog zone requires write permission for all zones.";
  if (!draft.mayChange()) return "Read-only access. Editing requires write permission for this zone.";
  return identity.only.length > 0 && `You can edit only these records: ${identity.only.join("; ")}.`;
}

/** Return the comments to show below an RRset's first record. They may be about any of its records. */
function commentLines(set) {
  const comments = displayComments(set);
  if (!comments.length || set.data.length <= 1) return comments;
  return [`Comments on this name's ${set.type} records:`, ...comments];
}

export class Records {
  #editor = null;
  /** The rows of each RRset, with their rendered elements. */
  #rowCache = new WeakMap();
  /** Records edited since the filter last changed. They stay visible even if they no longer match. */
  #editedIds = new Set();
  #matching = [];
  #timer = 0;
  #go;

  constructor(root, draft, { query, signal, go }) {
    this.draft = draft;
    this.#go = go;
    const hint = "Filter by name or value";
    const value = query.get("q") ?? query.get("name");
    this.filter = input({ type: "search", placeholder: hint, "aria-label": hint, value });
    this.types = h("select", { "aria-label": "Filter by type" });
    this.count = h("span", { class: "quiet" });
    this.bulkLabel = h("span");
    this.bulkMenu = menuButton(this.bulkLabel, [
      ["Set TTL…", () => this.#setTtls()],
      ["Delete", () => this.remove(...this.#editableMatches().filter(({ set }) => set.type !== "SOA"))],
    ]);
    const addLabel = ["Add record", h("kbd", { "aria-hidden": "true" }, "n")];
    this.addButton = button(addLabel, () => this.add(), { class: "end", "data-shortcut": "n" });
    this.notices = h("div");
    this.grid = new Grid(`Records of ${draft.zone.name}`, COLUMNS, (record) => this.#row(record), signal);
    const controls = [this.filter, this.types, this.count, this.bulkMenu, this.addButton];
    const bar = h("div", { class: "filter", oninput: () => this.#onFilterInput() }, controls);
    show(root, bar, editRestriction(draft) && h("p", { class: "lead quiet" }, editRestriction(draft)));
    const apex = note(`@ is the zone apex, ${toUnicode(stripDot(draft.zone.name))}.`);
    root.append(this.notices, this.grid.element, apex);

    this.filter.addEventListener("keydown", (event) => {
      if (["Enter", "ArrowDown"].includes(event.key)) {
        event.preventDefault();
        this.grid.focus();
      }
    });
    this.grid.table.addEventListener("click", (event) => {
      const record = this.grid.itemAt(event);
      const isSelectingText = !event.target.closest("button") && !getSelection().isCollapsed;
      if (!record || isSelectingText || !draft.mayChange(record.set)) return;
      if (record.state === "deleted") this.revertRecord(record);
      else this.#openEditor(() => this.#currentRecord(record));
    });
    this.grid.table.addEventListener("keydown", (event) => {
      const record = this.grid.itemAt(event);
      if (!record || !draft.mayChange(record.set)) return;
      if (event.key === "Escape" && record.state) this.revertRecord(record);
      if (["Delete", "Backspace"].includes(event.key) && record.set.type !== "SOA") this.remove(record);
    });
    draft.addEventListener("change", () => this.#draw());
    draft.addEventListener("close", () => this.#closeEditor());
    draft.addEventListener("return", () => this.#focus());
    signal.addEventListener("abort", () => clearTimeout(this.#timer));
    this.#draw();
  }

  /** Open an editor for a new record, after the record with the ID `afterId` or else at the top. */
  add(target = {}, afterId = null) {
    this.#openEditor(() => target, afterId);
  }

  close() {
    this.#closeEditor();
    this.draft.persist();
    this.#focus();
  }

  remove(...records) {
    this.#closeEditor();
    const fresh = records.map((record) => this.#currentRecord(record));
    for (const [set, removed] of Map.groupBy(fresh, (record) => record.set)) {
      const data = set.data.map((item, index) => (removed.some(({ at }) => at === index) ? null : item));
      // Without a saved record, no row would remain to show that the comments are deleted with the records.
      const isGone = !(set.was ?? set).data.length && data.every((item) => item === null);
      this.draft.put(set, { data, comments: isGone ? [] : set.comments });
    }
    announce(`${pluralize(records.length, "record")} will be deleted when you save.`);
    this.close();
  }

  /** Ask how the addresses of a name should fail over, and then open the page of the new health check. */
  failOver(name) {
    const { draft } = this;
    const targets = ["A", "AAAA"].map((type) => ({ name, type }));
    const served = (set) => ({ ...set, data: set.data.filter((item) => !isDisabled(item)) });
    this.close();
    attempt(async () => {
      if (targets.some((target) => draft.changes.has(rrsetKey(target))))
        throw new Error("save or discard your changes to the addresses of this name first");
      const rrsets = targets.map((target) => served(draft.stored(target)));
      const service = await failOver(draft.zone.name, name, rrsets, draft.signal);
      if (service) this.#go(checkPage(service));
    });
  }

  revertRecord(record) {
    this.#closeEditor();
    const { set, at: index, old } = this.#currentRecord(record);
    const ttl = set.was?.data.length ? set.was.ttl : set.ttl;
    const { comments } = index === 0 ? (set.was ?? set) : set;
    this.draft.put(set, { ttl, data: set.data.toSpliced(index, 1, old ?? null), comments });
    this.close();
  }

  /** Return the current version of a record, whose RRset may have been edited since it was rendered. */
  #currentRecord(record) {
    if (!record.set.was && !this.draft.changes.has(rrsetKey(record.set))) return record;
    const isSameRecord = ({ data, old }) => old === record.old && (old !== undefined || data === record.data);
    return this.#cachedRows(this.draft.get(record.set)).find(isSameRecord) ?? record;
  }

  #openEditor(record, afterId) {
    this.#closeEditor();
    this.#editor = Object.assign(new Editor(this.draft, record(), this), { afterId });
    this.#draw();
    this.#editor.focus();
  }

  #closeEditor() {
    if (!this.#editor) return;
    this.grid.current = this.#editor.id ?? this.#editor.afterId;
    this.#editedIds.add(this.#editor.id);
    this.#editor = null;
    this.draft.editing = null;
  }

  #focus() {
    if (!this.grid.focus()) refocus(this.filter);
  }

  #editableMatches() {
    return this.#matching.filter(({ set, state }) => state !== "deleted" && this.draft.mayChange(set));
  }

  async #setTtls() {
    const { draft } = this;
    const records = this.#editableMatches();
    const ttlInput = ttlField(draft.zone.settings.default_ttl_s);
    const about = note(
      "The TTL applies to all records with the same name and type. You can review the changes before saving.",
    );
    const run = () => {
      if (readTtl(ttlInput) === null) throw fieldError(null, "enter the TTL in seconds");
      this.#closeEditor();
      for (const record of records) draft.put(this.#currentRecord(record).set, { ttl: readTtl(ttlInput) });
      draft.persist();
    };
    const title = `Set the TTL of ${pluralize(records.length, "record")}`;
    await dialog(title, [h("div", { class: "editor" }, ttlInput), about], { action: "Set TTL", run });
  }

  #onFilterInput() {
    this.#closeEditor();
    this.#editedIds.clear();
    this.grid.current = null;
    this.draft.emit();
    clearTimeout(this.#timer);
    this.#timer = setTimeout(() => {
      const q = this.filter.value.trim();
      history.replaceState(null, "", location.hash.split("?")[0] + (q && `?${new URLSearchParams({ q })}`));
      announce(this.count.textContent);
      if (!this.draft.isComplete) attempt(() => this.draft.loadFilteredName());
    }, FILTER_DEBOUNCE_MS);
  }

  #cachedRows(set) {
    if (this.#rowCache.has(set)) return this.#rowCache.get(set);
    const name = relativeName(set.name, this.draft.zone.name);
    const records = recordRows(set);
    for (const record of records) {
      const values = `${displayRdata(set.type, record.data)} ${record.data} ${record.old ?? ""}`;
      record.text = `${name} ${toUnicode(name)} ${values} ${displayComments(set).join(" ")}`.toLowerCase();
    }
    this.#rowCache.set(set, records);
    return records;
  }

  /**
   * Build the filter predicate. Each word must occur in the name, the value or a comment, or equal the type
   * or full name.
   */
  #buildMatcher() {
    const words = this.filter.value.toLowerCase().split(/\s+/).filter(Boolean);
    const terms = words.map((word) => [word, word.toUpperCase(), parseOwner(word, this.draft.zone.name)]);
    return ({ set, text }) =>
      (!this.types.value || set.type === this.types.value) &&
      terms.every(([word, type, name]) => text.includes(word) || set.type === type || set.name === name);
  }

  #draw() {
    const { draft, types } = this;
    const editor = this.#editor;
    const all = draft.sets(editor?.originals).flatMap((set) => this.#cachedRows(set));
    const counts = new Map(types.value ? [[types.value, 0]] : []);
    for (const { set } of all) counts.set(set.type, (counts.get(set.type) ?? 0) + 1);
    const selectedType = types.value;
    const option = (value) => h("option", { value }, `${value} (${formatCount(counts.get(value))})`);
    update(types, h("option", { value: "" }, "All types"), [...counts.keys()].sort().map(option));
    types.value = selectedType;

    const matches = this.#buildMatcher();
    draft.filteredName = parseOwner(this.filter.value, draft.zone.name);
    const isFiltered = Boolean(this.filter.value.trim() || selectedType);
    this.#matching = all.filter(matches);
    const isPinned = ({ id }) => this.#editedIds.has(id) || id === editor?.record.id;
    const items = all.filter((record) => matches(record) || isPinned(record));
    if (editor) {
      const index = items.findIndex(({ id }) => id === (editor.record.id ?? editor.afterId));
      const item = { id: editor.record.id, element: editor.element };
      items.splice(editor.record.id ? index : index + 1, editor.record.id ? 1 : 0, item);
      this.grid.current = item.id;
      editor.showHints();
    }
    this.grid.element.hidden = !items.length;
    this.grid.show(items);

    const isLoading = draft.serial === null || (draft.isLoading && !draft.isComplete);
    const total = pluralize(draft.isComplete ? all.length : draft.zone.records, "record");
    setText(this.count, isFiltered ? `${formatCount(this.#matching.length)} of ${total}` : total);
    this.count.setAttribute("aria-busy", Boolean(isLoading));
    const changeable = isFiltered ? this.#editableMatches().length : 0;
    setText(this.bulkLabel, `Edit all ${formatCount(changeable)}`);
    this.bulkMenu.hidden = changeable < 2 || isLoading;
    this.addButton.hidden = !draft.mayChange();
    const placeholder = isLoading
      ? loadingState()
      : emptyState("No matching records", "Try a shorter filter or another type.");
    const partialNotice =
      `Showing the first ${formatCount(all.length)} records. ` +
      "To find another, enter its full name in the filter.";
    update(
      this.notices,
      !isLoading && !draft.isComplete && h("p", { class: "lead quiet" }, partialNotice),
      !items.length && placeholder,
    );
  }

  #row({ set, at, data, state }) {
    const { zone } = this.draft;
    const name = relativeName(set.name, zone.name);
    const displayName = toUnicode(name);
    const value = displayRdata(set.type, data);
    const verb = state === "deleted" ? "Restore" : "Edit";
    const label = `${verb} ${displayName} ${set.type} ${value.slice(0, 60)}${state && `, ${state}`}`;
    const mayEdit = this.draft.mayChange(set);
    const cells = [
      [displayName, displayName !== name && aside(name), state && [" ", h("strong", null, state)]],
      set.type,
      [
        h(
          "span",
          { class: (!data || isDisabled(data)) && "quiet" },
          data ? displayRdata(set.type, plainRdata(data)) : "no records",
        ),
        isDisabled(data) && h("div", { class: "remark" }, badge("off", "disabled")),
        at === 0 && commentLines(set).map((text) => h("div", { class: "remark" }, text)),
      ],
      h("span", { class: set.ttl === zone.settings.default_ttl_s && "quiet" }, data && formatTtl(set.ttl)),
      mayEdit && h("button", { class: "plain", tabindex: -1, "aria-label": label }, verb),
    ];
    return row(COLUMNS, cells, { class: state, tabindex: !mayEdit && -1 });
  }
}
