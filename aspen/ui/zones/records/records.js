// The tab "Records": all records of a zone on one page, to be filtered and edited where they stand.

import { attempt, button } from "../../changes.js";
import { dialog, menuButton } from "../../dialog.js";
import { aside, empty, h, loading, note, refocus, row, say, setText, show, update } from "../../dom.js";
import { input, mistake } from "../../form.js";
import { bare, count, counted } from "../../format.js";
import { holder } from "../../rights.js";
import { keyOf, recordsOf } from "./draft.js";
import { Editor, ttlChoice, ttlOf } from "./editor.js";
import { Grid } from "./grid.js";
import { inLetters, ownerOf, within } from "./names.js";
import { lasting, shown } from "./values.js";

const COLUMNS = [["Name", "mono"], ["Type"], ["Value", "mono wrap"], ["In caches for"], ["Change", "act"]];
const SETTLED_MS = 600; // after the last keystroke in the filter

/** Why not all records can be edited here. */
export function limitation(draft) {
  const { follows, presigned, catalog } = draft.zone;
  if (follows)
    return `This zone is a copy of that at ${follows.primaries.join(", ")}. Change its records there.`;
  if (presigned) return "Another server signs this zone. Change its records there, and import it again.";
  if (catalog && !draft.mayChange()) return "This is the catalog. Saving needs the right to write all zones.";
  if (!draft.mayChange()) return "You may read this zone. Saving needs the right to write it.";
  return holder.only.length > 0 && `You may change only these records: ${holder.only.join("; ")}.`;
}

export class Records {
  #editor = null;
  /** Set → its records, with their elements. */
  #made = new WeakMap();
  /** The records that were edited since the filter was set: they stay, even if it no longer finds them. */
  #touched = new Set();
  #matching = [];
  #timer = 0;

  constructor(root, draft, { query, signal }) {
    this.draft = draft;
    const hint = "Find a name, address or text";
    const value = query.get("q") ?? query.get("name");
    this.filter = input({ type: "search", placeholder: hint, "aria-label": hint, value });
    this.types = h("select", { "aria-label": "Show one type" });
    this.count = h("span", { class: "quiet" });
    this.all = h("span");
    this.many = menuButton(this.all, [
      ["Set their time in caches…", () => this.#setTtls()],
      ["Delete them", () => this.remove(...this.#changeable().filter(({ set }) => set.type !== "SOA"))],
    ]);
    const adding = ["Add a record", h("kbd", { "aria-hidden": "true" }, "n")];
    this.adder = button(adding, () => this.add(), { class: "end", "data-shortcut": "n" });
    this.instead = h("div");
    this.grid = new Grid(`Records of ${draft.zone.name}`, COLUMNS, (record) => this.#row(record), signal);
    const controls = [this.filter, this.types, this.count, this.many, this.adder];
    const bar = h("div", { class: "filter", oninput: () => this.#filtered() }, controls);
    show(root, bar, limitation(draft) && h("p", { class: "lead quiet" }, limitation(draft)));
    const apex = note(`@ stands for the zone’s own name, “${inLetters(bare(draft.zone.name))}”.`);
    root.append(this.instead, this.grid.element, apex);

    this.filter.addEventListener("keydown", (event) => {
      if (["Enter", "ArrowDown"].includes(event.key)) (event.preventDefault(), this.grid.focus());
    });
    this.grid.table.addEventListener("click", (event) => {
      const record = this.grid.itemAt(event);
      const selects = !event.target.closest("button") && !getSelection().isCollapsed;
      if (!record || selects || !draft.mayChange(record.set)) return;
      if (record.state === "deleted") this.putBack(record);
      else this.#open(() => this.#fresh(record));
    });
    this.grid.table.addEventListener("keydown", (event) => {
      const record = this.grid.itemAt(event);
      if (!record || !draft.mayChange(record.set)) return;
      if (event.key === "Escape" && record.state) this.putBack(record);
      if (["Delete", "Backspace"].includes(event.key) && record.set.type !== "SOA") this.remove(record);
    });
    draft.addEventListener("change", () => this.#draw());
    draft.addEventListener("close", () => this.#leave());
    draft.addEventListener("return", () => this.#focus());
    signal.addEventListener("abort", () => clearTimeout(this.#timer));
    this.#draw();
  }

  /** Open an empty editor: behind the record with the id `behind`, or else at the top. */
  add(place = {}, behind = null) {
    this.#open(() => place, behind);
  }

  close() {
    this.#leave();
    this.draft.keep();
    this.#focus();
  }

  remove(...records) {
    this.#leave();
    const fresh = records.map((record) => this.#fresh(record));
    for (const [set, gone] of Map.groupBy(fresh, (record) => record.set))
      this.draft.put(set, {
        data: set.data.map((data, at) => (gone.some((each) => each.at === at) ? null : data)),
      });
    say(`${counted(records.length, "record")} will be deleted when you save.`);
    this.close();
  }

  putBack(record) {
    this.#leave();
    const { set, at, old } = this.#fresh(record);
    const ttl = set.was?.data.length ? set.was.ttl : set.ttl;
    this.draft.put(set, { ttl, data: set.data.with(at, old ?? null) });
    this.close();
  }

  /** A record with what an editor has done to its set meanwhile. */
  #fresh(record) {
    if (!record.set.was && !this.draft.changes.has(keyOf(record.set))) return record;
    const isIt = ({ data, old }) => old === record.old && (old !== undefined || data === record.data);
    return this.#recordsOf(this.draft.get(record.set)).find(isIt) ?? record;
  }

  #open(record, behind) {
    this.#leave();
    this.#editor = Object.assign(new Editor(this.draft, record(), this), { behind });
    this.#draw();
    this.#editor.focus();
  }

  #leave() {
    if (!this.#editor) return;
    this.grid.current = this.#editor.id ?? this.#editor.behind;
    this.#touched.add(this.#editor.id);
    [this.#editor, this.draft.editing] = [null, null];
  }

  #focus() {
    if (!this.grid.focus()) refocus(this.filter);
  }

  #changeable() {
    return this.#matching.filter(({ set, state }) => state !== "deleted" && this.draft.mayChange(set));
  }

  async #setTtls() {
    const [{ draft }, records] = [this, this.#changeable()];
    const time = ttlChoice(draft.zone.settings.default_ttl_s);
    const about = note(
      "It holds for all records of the same name and type. You see the changes before you save.",
    );
    const run = () => {
      if (ttlOf(time) === null) throw mistake(null, "write the time as a number of seconds");
      this.#leave();
      for (const record of records) draft.put(this.#fresh(record).set, { ttl: ttlOf(time) });
      draft.keep();
    };
    const title = `How long may caches keep these ${counted(records.length, "record")}?`;
    await dialog(title, [h("div", { class: "editor" }, time), about], { action: "Set the time", run });
  }

  #filtered() {
    this.#leave();
    this.#touched.clear();
    this.grid.current = null;
    this.draft.announce();
    clearTimeout(this.#timer);
    this.#timer = setTimeout(() => {
      const q = this.filter.value.trim();
      history.replaceState(null, "", location.hash.split("?")[0] + (q && `?${new URLSearchParams({ q })}`));
      say(this.count.textContent);
      if (!this.draft.isWhole) attempt(() => this.draft.lookUp());
    }, SETTLED_MS);
  }

  #recordsOf(set) {
    if (this.#made.has(set)) return this.#made.get(set);
    const name = within(set.name, this.draft.zone.name);
    const records = recordsOf(set);
    for (const each of records)
      each.text =
        `${name} ${inLetters(name)} ${shown(set.type, each.data)} ${each.data} ${each.old ?? ""}`.toLowerCase();
    this.#made.set(set, records);
    return records;
  }

  /** Each word must be in the name or the value, or be the type or the complete name. */
  #finder() {
    const words = this.filter.value.toLowerCase().split(/\s+/).filter(Boolean);
    const forms = words.map((word) => [word, word.toUpperCase(), ownerOf(word, this.draft.zone.name)]);
    return ({ set, text }) =>
      (!this.types.value || set.type === this.types.value) &&
      forms.every(([word, type, name]) => text.includes(word) || set.type === type || set.name === name);
  }

  #draw() {
    const [{ draft, types }, editor] = [this, this.#editor];
    const all = draft.sets(editor?.bases).flatMap((set) => this.#recordsOf(set));
    const counts = new Map(types.value ? [[types.value, 0]] : []);
    for (const { set } of all) counts.set(set.type, (counts.get(set.type) ?? 0) + 1);
    const chosen = types.value;
    const option = (value) => h("option", { value }, `${value} (${count(counts.get(value))})`);
    update(types, h("option", { value: "" }, "All types"), [...counts.keys()].sort().map(option));
    types.value = chosen;

    const finds = this.#finder();
    draft.wanted = ownerOf(this.filter.value, draft.zone.name);
    const isFiltered = Boolean(this.filter.value.trim() || chosen);
    this.#matching = all.filter(finds);
    const stays = ({ id }) => this.#touched.has(id) || id === editor?.record.id;
    const items = all.filter((record) => finds(record) || stays(record));
    if (editor) {
      const at = items.findIndex(({ id }) => id === (editor.record.id ?? editor.behind));
      const item = { id: editor.record.id, element: editor.element };
      items.splice(editor.record.id ? at : at + 1, editor.record.id ? 1 : 0, item);
      this.grid.current = item.id;
      editor.explain();
    }
    this.grid.element.hidden = !items.length;
    this.grid.show(items);

    const isLoading = draft.serial === null || (draft.isLoading && !draft.isWhole);
    const total = counted(draft.isWhole ? all.length : draft.zone.records, "record");
    setText(this.count, isFiltered ? `${count(this.#matching.length)} of ${total}` : total);
    this.count.setAttribute("aria-busy", Boolean(isLoading));
    const changeable = isFiltered ? this.#changeable().length : 0;
    setText(this.all, `Change all ${count(changeable)}`);
    [this.many.hidden, this.adder.hidden] = [changeable < 2 || isLoading, !draft.mayChange()];
    const nothing = isLoading ? loading() : empty("No record matches", "Try fewer letters, or all types.");
    const part = `These are the first ${count(all.length)} records. To see another, type its whole name above.`;
    update(
      this.instead,
      !isLoading && !draft.isWhole && h("p", { class: "lead quiet" }, part),
      !items.length && nothing,
    );
  }

  #row({ set, data, state }) {
    const { zone } = this.draft;
    const name = within(set.name, zone.name);
    const [letters, value] = [inLetters(name), shown(set.type, data)];
    const verb = state === "deleted" ? "Put back" : "Edit";
    const label = `${verb} ${letters} ${set.type} ${value.slice(0, 60)}${state && `, ${state}`}`;
    const may = this.draft.mayChange(set);
    const cells = [
      [letters, letters !== name && aside(name), state && [" ", h("strong", null, state)]],
      set.type,
      h("span", null, value),
      h("span", { class: set.ttl === zone.settings.default_ttl_s && "quiet" }, lasting(set.ttl)),
      may && h("button", { class: "plain", tabindex: -1, "aria-label": label }, verb),
    ];
    return row(COLUMNS, cells, { class: state, tabindex: !may && -1 });
  }
}
