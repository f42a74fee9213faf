// The Records tab, which shows a zone's records in a filterable table with inline editing.

import { attempt, button } from "../../changes.js";
import { menuButton } from "../../dialog.js";
import {
  announce,
  aside,
  badge,
  emptyState,
  h,
  loadingState,
  note,
  redraw,
  refocus,
  row,
  setText,
  show,
  update,
} from "../../dom.js";
import { input, labelledCheck } from "../../form.js";
import { formatCount, pluralize, stripDot } from "../../format.js";
import { identity } from "../../rights.js";
import { checkPage, failOver } from "../../services/check_changes.js";
import { fullName } from "../views/names.js";
import * as origins from "../views/origins.js";
import { copyRecords, setDisabled, setTtls } from "./bulk.js";
import { rrsetKey } from "./draft.js";
import { Editor } from "./editor.js";
import { aliasRemark } from "./failover.js";
import { compileFilter } from "./filter.js";
import { Grid } from "./grid.js";
import { parseOwner, relativeName, toUnicode } from "./names.js";
import { RowIndex } from "./rows.js";
import { Selection } from "./selection.js";
import { displayComments, displayRdata, formatTtl, isDisabled, plainRdata } from "./values.js";

const COLUMNS = [["Name", "mono"], ["Type"], ["Value", "mono wrap"], ["TTL"], ["Actions", "act"]];
const FILTER_DEBOUNCE_MS = 600;
const MAX_RENDERED_ROWS = 300; // A zone up to this size is rendered completely.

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
  #index;
  #selection = new Selection(() => this.#draw());
  /** Records edited since the filter last changed. They stay visible even if they no longer match. */
  #editedIds = new Set();
  #matching = [];
  /** The rows to show, and what they were computed from. */
  #filtered = { all: null, state: "", shown: [] };
  #timer = 0;
  #go;
  #failover;

  constructor(root, draft, { query, signal, go, failover }) {
    this.draft = draft;
    this.#go = go;
    this.#failover = failover;
    this.#index = new RowIndex(draft, () => this.#onSort());
    const hint = "Filter by name, value or network";
    const value = query.get("q") ?? query.get("name");
    this.filter = input({ type: "search", placeholder: hint, "aria-label": hint, value });
    this.types = h("select", { "aria-label": "Filter by type" });
    this.count = h("span", { class: "quiet" });
    this.bulkLabel = h("span");
    this.bulkMenu = menuButton(this.bulkLabel, () => this.#bulkActions());
    const addLabel = ["Add record", h("kbd", { "aria-hidden": "true" }, "n")];
    this.addButton = button(addLabel, () => this.add(), { class: "end", "data-shortcut": "n" });
    this.notices = h("div");
    this.grid = new Grid(`Records of ${draft.zone.name}`, COLUMNS, {
      renderRow: (record) => this.#row(record),
      refreshRow: (record) => this.#refreshRow(record),
      signal,
    });
    this.#index.order.attach(this.grid.table);
    this.grid.table.tHead.querySelector("th").prepend(this.#selection.allCheckbox);
    const { view } = draft.zone;
    this.grid.table.classList.toggle("in-view", Boolean(view));
    this.onlyDifferences = input({ type: "checkbox" });
    const originFilter = view && labelledCheck("Only differences", this.onlyDifferences);
    const controls = [this.filter, this.types, originFilter, this.count, this.bulkMenu, this.addButton];
    this.bar = h("div", { class: "filter", oninput: () => this.#onFilterInput() }, controls);
    const warnings = h("div", { "aria-live": "polite" });
    failover.addEventListener("change", () => {
      redraw(warnings, failover.problems, () => failover.warnings());
      this.#draw();
    });
    show(root, warnings, this.bar, editRestriction(draft) && h("p", { class: "lead quiet" }, editRestriction(draft)));
    const apex = note(`@ is the zone apex, ${toUnicode(stripDot(draft.zone.name))}.`);
    const scope = `You are editing the view ${view}. Changes here don’t affect the zone’s other clients.`;
    if (view && draft.mayChange()) root.append(h("p", { class: "lead quiet" }, scope));
    root.append(this.notices, this.grid.element, apex);

    this.filter.addEventListener("keydown", (event) => {
      if (["Enter", "ArrowDown"].includes(event.key)) {
        event.preventDefault();
        this.grid.focus();
      }
    });
    this.grid.table.addEventListener("click", (event) => {
      const record = this.grid.itemAt(event);
      if (record && event.target.matches(".pick")) {
        this.#selection.toggle(record, event.shiftKey);
        this.grid.focus(record.id);
        return;
      }
      const isSelectingText = !event.target.closest("button") && !getSelection().isCollapsed;
      if (!record || isSelectingText || !draft.mayChange(record.set)) return;
      const { action } = event.target.dataset;
      const isHidden = record.set.state === "hidden";
      if (action === "Hide") this.remove([record]);
      else if (action === "Reset") this.reset([record]);
      else if (isHidden && !origins.mayReset(draft, record.set)) return;
      else if (record.state === "deleted") this.revertRecord(record);
      else this.#openEditor(() => this.#currentRecord(record));
    });
    this.grid.table.addEventListener("keydown", (event) => {
      const record = this.grid.itemAt(event);
      if (!record) return;
      const isSelectKey = event.key.toLowerCase() === "x" && !event.ctrlKey && !event.metaKey;
      if (isSelectKey) this.#selection.toggle(record, event.shiftKey);
      if (!draft.mayChange(record.set)) return;
      if (event.key === "Escape" && record.state) this.revertRecord(record);
      if (["Delete", "Backspace"].includes(event.key)) {
        const selected = this.#selection.rows;
        this.remove(this.#editable(selected.includes(record) ? selected : [record]));
      }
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

  /** Open an editor for a new record that starts as a copy of the given one. */
  duplicate(record) {
    const { set, data, id } = record;
    this.add({ name: set.name, type: set.type, ttl: set.ttl, data }, id);
  }

  /** Delete records, except for the SOA record, which every zone needs. */
  remove(chosen) {
    const records = chosen.filter(({ set }) => set.type !== "SOA");
    if (!records.length) return;
    this.#closeEditor();
    this.#selection.clear();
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

  /** Make the RRsets of these records follow the zone again. */
  reset(records) {
    this.#closeEditor();
    this.#selection.clear();
    for (const { set } of records) this.draft.reset(set);
    announce(`${pluralize(records.length, "record")} will follow the zone again when you save.`);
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
      const service = await failOver(fullName(draft.zone), name, rrsets, draft.signal);
      if (service) this.#go(checkPage(service));
    });
  }

  revertRecord(record) {
    this.#closeEditor();
    const { set, at: index, old } = this.#currentRecord(record);
    const ttl = set.was?.data.length ? set.was.ttl : set.ttl;
    const { comments } = index === 0 ? (set.was ?? set) : set;
    if (set.isReset) this.draft.changes.delete(rrsetKey(set));
    else this.draft.put(set, { ttl, data: set.data.toSpliced(index, 1, old ?? null), comments });
    this.close();
  }

  /** Return the current version of a record, whose RRset may have been edited since it was rendered. */
  #currentRecord(record) {
    if (!record.set.was && !this.draft.changes.has(rrsetKey(record.set))) return record;
    const isSameRecord = ({ data, old }) => old === record.old && (old !== undefined || data === record.data);
    return this.#index.rowsOf(this.draft.get(record.set)).find(isSameRecord) ?? record;
  }

  #openEditor(record, afterId) {
    this.#closeEditor();
    this.#editor = Object.assign(new Editor(this.draft, record(), this), { afterId });
    this.#draw();
    this.grid.revealCurrent();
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

  #editable(records) {
    const { draft } = this;
    if (!draft.mayChange()) return [];
    const isRestricted = identity.only.length > 0;
    if (!isRestricted && !draft.changes.size) return records;
    return records.filter(({ set, state }) => state !== "deleted" && (!isRestricted || draft.mayChange(set)));
  }

  /** Return the actions on the selected records or, if none are selected, on all that match the filter. */
  #bulkActions() {
    const { draft } = this;
    const targets = this.#selection.rows.length ? this.#selection.rows : this.#matching;
    const editable = this.#editable(targets);
    const removable = editable.filter(({ type, data }) => type !== "SOA" && data);
    const current = (records) => {
      this.#closeEditor();
      return records.map((record) => this.#currentRecord(record));
    };
    const switchTo = (shouldDisable) => () => setDisabled(draft, current(removable), shouldDisable);
    const resettable = editable.filter(({ set }) => origins.mayReset(draft, set));
    return [
      resettable.length > 0 && ["Reset", () => this.reset(resettable)],
      editable.length > 0 && ["Set TTL…", () => setTtls(draft, () => current(editable))],
      removable.some(({ data }) => !isDisabled(data)) && ["Disable", switchTo(true)],
      removable.some(({ data }) => isDisabled(data)) && ["Enable", switchTo(false)],
      ["Copy as text", () => copyRecords(draft, targets)],
      editable.some(({ type }) => type !== "SOA") && ["Delete", () => this.remove(editable)],
    ];
  }

  #onSort() {
    this.#closeEditor();
    this.grid.current = null;
    this.draft.emit();
  }

  #onFilterInput() {
    const wasEditing = this.#editor !== null;
    this.#closeEditor();
    this.#editedIds.clear();
    this.grid.current = null;
    if (wasEditing) this.draft.emit();
    else this.#draw(); // The save bar doesn't depend on the filter.
    clearTimeout(this.#timer);
    this.#timer = setTimeout(() => {
      const q = this.filter.value.trim();
      history.replaceState(null, "", location.hash.split("?")[0] + (q && `?${new URLSearchParams({ q })}`));
      announce(this.count.textContent);
      if (!this.draft.isComplete) attempt(() => this.draft.loadFilteredName());
    }, FILTER_DEBOUNCE_MS);
  }

  /** Update `#matching`, and return the rows to show. They include those that the user has just edited. */
  #applyFilter(all, filter) {
    const onlyDifferences = this.onlyDifferences.checked;
    const pinnedIds = new Set([...this.#editedIds, this.#editor?.record.id].filter(Boolean));
    const state = JSON.stringify([this.filter.value, this.types.value, onlyDifferences, ...pinnedIds]);
    if (all === this.#filtered.all && state === this.#filtered.state) return this.#filtered.shown;
    const isFiltered = !filter.isEmpty || onlyDifferences;
    const matches = onlyDifferences
      ? (record) => origins.differsFromZone(record) && filter.matches(record)
      : filter.matches;
    this.#matching = isFiltered ? all.filter(matches) : all;
    const isShown = (record) => pinnedIds.has(record.id) || matches(record);
    const shown = isFiltered && pinnedIds.size ? all.filter(isShown) : this.#matching;
    this.#filtered = { all, state, shown };
    return shown;
  }

  #draw() {
    const { draft, types } = this;
    const editor = this.#editor;
    const { rows: all, typeCounts } = this.#index.current(editor?.originals);
    const selectedType = types.value;
    const offeredTypes = [...typeCounts.keys()].filter(
      (type) => typeCounts.get(type) || type === selectedType,
    );
    if (selectedType && !offeredTypes.includes(selectedType)) offeredTypes.push(selectedType);
    const option = (value) => h("option", { value }, `${value} (${formatCount(typeCounts.get(value) ?? 0)})`);
    update(types, h("option", { value: "" }, "All types"), offeredTypes.sort().map(option));
    types.value = selectedType;

    const filter = compileFilter(this.filter.value, selectedType, draft.zone.name, typeCounts);
    draft.filteredName = parseOwner(this.filter.value, draft.zone.name);
    const isFiltered = !filter.isEmpty || this.onlyDifferences.checked;
    const shown = this.#applyFilter(all, filter);
    this.#selection.restrictTo(shown);
    const items = editor ? [...shown] : shown;
    if (editor) {
      const index = items.findIndex(({ id }) => id === (editor.record.id ?? editor.afterId));
      const item = { id: editor.record.id, element: editor.element };
      items.splice(editor.record.id ? index : index + 1, editor.record.id ? 1 : 0, item);
      this.grid.current = item.id;
      editor.showHints();
    }
    this.grid.element.hidden = !items.length;
    this.grid.show(items, all.length > MAX_RENDERED_ROWS);

    const isLoading = draft.serial === null || (draft.isLoading && !draft.isComplete);
    const total = pluralize(draft.isComplete ? all.length : draft.zone.records, "record");
    setText(this.count, isFiltered ? `${formatCount(this.#matching.length)} of ${total}` : total);
    this.count.setAttribute("aria-busy", Boolean(isLoading));
    const selected = this.#selection.rows.length;
    const changeable = isFiltered ? this.#editable(this.#matching).length : 0;
    const bulkLabel = selected ? `${formatCount(selected)} selected` : `Edit all ${formatCount(changeable)}`;
    setText(this.bulkLabel, bulkLabel);
    this.bar.classList.toggle("has-selection", selected > 0);
    this.bulkMenu.hidden = !selected && (changeable < 2 || isLoading);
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
      filter.description && h("p", { class: "lead quiet" }, filter.description),
      !items.length && placeholder,
    );
  }

  #refreshRow(record) {
    this.#selection.sync(record);
    const place = record.set?.type === "ALIAS" && record.element.querySelector(".alias-state");
    if (!place) return;
    const alias = this.draft.aliases.get(record.set.name);
    const state = this.#failover.states.get(record.set.name);
    redraw(place, [alias, state], () => alias?.target === record.data && aliasRemark(alias, state));
  }

  #row({ set, at, data, state }) {
    const { zone } = this.draft;
    const name = relativeName(set.name, zone.name);
    const displayName = toUnicode(name);
    const value = displayRdata(set.type, data);
    const isHidden = set.state === "hidden";
    const editVerb = set.state === "inherited" ? "Override" : "Edit";
    const verb = state === "deleted" ? "Restore" : editVerb;
    const description = `${displayName} ${set.type} ${value.slice(0, 60)}${state && `, ${state}`}`;
    const label = `${verb} ${description}`;
    const mayEdit = this.draft.mayChange(set);
    const originButton =
      mayEdit && zone.view && origins.originButton(this.draft, { set, state }, description);
    const editButton =
      mayEdit && !isHidden && h("button", { class: "plain", tabindex: -1, "aria-label": label }, verb);
    const withoutRecords = isHidden ? origins.hiddenValue(set) : "no records";
    const plainValue = displayRdata(set.type, plainRdata(data));
    const hasUnicodeTarget = set.type !== "TXT" && plainValue !== plainRdata(data);
    const cells = [
      [
        this.#selection.checkbox(`${displayName} ${set.type} ${plainValue.slice(0, 60)}`),
        displayName,
        displayName !== name && aside(name),
        set.address && aside(set.address),
        state && [" ", h("strong", null, state)],
      ],
      set.type,
      [
        h(
          "span",
          { class: (!data || isDisabled(data)) && "quiet" },
          data ? plainValue : withoutRecords,
          hasUnicodeTarget && aside(plainRdata(data)),
          set.state === "inherited" && aside("inherited"),
        ),
        set.type === "ALIAS" && h("div", { class: "remark alias-state" }),
        zone.view && at === 0 && origins.originRemark(this.draft, set),
        isDisabled(data) && h("div", { class: "remark" }, badge("off", "disabled")),
        at === 0 && commentLines(set).map((text) => h("div", { class: "remark" }, text)),
      ],
      h("span", { class: set.ttl === zone.settings.default_ttl_s && "quiet" }, data && formatTtl(set.ttl)),
      [editButton, originButton],
    ];
    return row(COLUMNS, cells, { class: state, tabindex: !editButton && !originButton && -1 });
  }
}
