// The row in which one record is edited. Each keystroke goes into the draft, so leaving the row keeps the edit.

import { h, setText, show } from "../../dom.js";
import { input } from "../../form.js";
import { bare } from "../../format.js";
import { holder } from "../../rights.js";
import { keyOf, present } from "./draft.js";
import { inLetters, nameIn, ownerOf, targetOf } from "./names.js";
import { SINGLE, TYPES, fieldsOf, joined, lasting, shown, split } from "./values.js";

const TTLS = [60, 300, 900, 3_600, 14_400, 86_400];
const NOUNS = { A: "address", AAAA: "address", MX: "server", NS: "server", TXT: "text" };

/** A labelled list of `[value, text]`, whose last choice turns it into a text field. Its `control` is the one or the other. */
function choice(label, options, value, other) {
  const option = ([each, text]) => h("option", { value: each }, text);
  const list = h("select", null, [...options, ["", "Other…"]].map(option));
  const element = h("label", null, h("span", null, label), list);
  list.value = value;
  list.addEventListener("input", () => {
    if (list.value) return;
    show(element, h("span", null, other), input());
    element.control.focus();
  });
  return element;
}

export function ttlChoice(ttl) {
  const options = [...new Set([...TTLS, ttl])].sort((a, b) => a - b).map((each) => [each, lasting(each)]);
  return choice("In caches for", options, ttl, "Seconds (TTL)");
}

/** The seconds that a `ttlChoice` says; null if it says none. */
export function ttlOf({ control }) {
  return /^\d{1,10}$/.test(control.value.trim()) ? Number(control.value) : null;
}

/** The types that a token with `only` can use. */
function offeredTypes() {
  const lists = holder.only.map((rule) => rule.split(/[ ,]+/).slice(1));
  return lists.length && lists.every((list) => list.length) ? [...new Set(lists.flat())] : Object.keys(TYPES);
}

export class Editor {
  /** The sets that it has touched, as they were before. The table shows these, so that no row moves while one types. */
  bases = new Map();

  /** For a `record` of `recordsOf`, or for a new one with some of `{name, type}`. `actions` are those of the table. */
  constructor(draft, record, actions) {
    const [zone, types] = [draft.zone.name, offeredTypes()];
    const usual = zone.endsWith(".arpa.") && types.includes("PTR") ? "PTR" : types[0];
    const { name, type = usual } = record.set ?? record;
    Object.assign(this, { draft, record, id: record.id });
    if (record.set) this.bases.set(keyOf(record.set), record.set);

    const value = name ? nameIn(draft.zone, name) : "";
    this.name = input({ value, class: "mono", placeholder: "www, or @", readonly: type === "SOA" });
    const described = (each) => [each, TYPES[each] ? `${each}: ${TYPES[each][0]}` : each];
    this.type = choice("Type", [...new Set([...types, type])].map(described), type, "Type");
    this.ttl = ttlChoice(record.set?.ttl ?? draft.zone.settings.default_ttl_s);
    this.values = h("div", { class: "values" });
    this.about = h("p", { class: "about", id: "editor-about" });
    this.problem = h("p", { class: "problem", id: "editor-problem", role: "alert" });
    const plain = (text, onclick) => h("button", { type: "button", class: "plain", onclick }, text);
    this.another = plain("", () => actions.add(this.place, this.id));
    const buttons = [
      this.another,
      record.set && type !== "SOA" && plain("Delete", () => (this.revert(), actions.remove(record))),
      record.old === undefined
        ? !record.set && plain("Cancel", () => (this.revert(), actions.close()))
        : plain("Put back", () => (this.revert(), actions.putBack(record))),
      h("button", { class: "small" }, "Done"),
    ];
    const listeners = {
      oninput: (event) => this.#typed(event.target),
      onsubmit: (event) => (event.preventDefault(), actions.close()),
      onkeydown: (event) => {
        if (event.isComposing) return;
        if (event.key === "Escape") (this.revert(), actions.close());
        if (event.key === "Enter" && !event.target.matches("button"))
          (event.preventDefault(), actions.close());
      },
    };
    const named = h("label", null, h("span", null, "Name"), this.name);
    const form = h(
      "form",
      { class: "editor", "aria-label": record.set ? "Edit the record" : "New record", ...listeners },
      [named, this.type, this.values, this.ttl, this.problem],
      h("div", { class: "foot" }, this.about, h("p", { class: "end" }, buttons)),
    );
    this.element = h("tr", { class: "editing" }, h("td", { colspan: 5 }, form));
    this.#drawFields(type, record.data);
    this.#read();
  }

  focus() {
    const first = this.record.set || this.record.name ? this.controls.at(-1) : this.name;
    first.focus({ preventScroll: true });
    first.select();
    this.element.scrollIntoView({ block: "nearest" });
  }

  /** Leave the draft as it was before this editor. */
  revert() {
    for (const base of this.bases.values()) this.draft.put(base);
    this.id = this.record.id;
  }

  #drawFields(type, data) {
    const last = this.controls?.at(-1).value ?? "";
    [this.drawn, this.fields] = [type, fieldsOf(type, data)];
    const usual = this.fields.map((field) => field.usual ?? "").with(-1, last);
    this.first = data === undefined ? null : split(type, data);
    this.controls = this.fields.map(({ kind, example }, at) => {
      const properties = {
        class: "mono",
        placeholder: example,
        inputmode: kind === "number" && "numeric",
        "aria-describedby": "editor-problem editor-about",
      };
      const long = { ...properties, rows: 1, spellcheck: "false", autocapitalize: "none" };
      const control = kind === "text" ? h("textarea", long) : input(properties);
      return Object.assign(control, { value: (this.first ?? usual)[at] });
    });
    const labelled = ({ label, kind }, at) =>
      h("label", { class: `for-${kind}` }, h("span", null, label), this.controls[at]);
    show(this.values, this.fields.map(labelled));
  }

  #base(place) {
    return this.bases.get(keyOf(place)) ?? this.draft.get(place);
  }

  /** Work out `place` and `data` from the fields. */
  #read() {
    const [{ draft, record }, zone] = [this, this.draft.zone.name];
    const typed = this.controls.map((control) => control.value);
    const has = (name) => ["A", "AAAA", "CNAME"].some((type) => draft.get({ name, type }).data.length);
    const isUntouched = this.first?.every((text, at) => text === typed[at]);
    // The name that is shown can end with the zone's, as in www.example.com.example.com: typed, it means another.
    const given = this.name.value === this.name.defaultValue && (record.set ?? record).name;
    this.place = { name: given || ownerOf(this.name.value, zone), type: this.drawn };
    this.data = isUntouched ? record.data : joined(this.fields, typed, (name) => targetOf(name, zone, has));
    this.isEmpty = typed.every((text, at) => !text.trim() || text === this.fields[at].usual);
    draft.editing = keyOf(this.place);
    // The records of a set have one TTL: a newcomer takes it, unless another was chosen.
    const { ttl, data } = this.#base(this.place);
    if (!this.choseTtl && data.length && ttl !== ttlOf(this.ttl))
      this.ttl.replaceWith((this.ttl = ttlChoice(ttl)));
  }

  #typed(control) {
    const { draft, record } = this;
    const type = this.type.control.value.trim().toUpperCase();
    if (type !== this.drawn) this.#drawFields(type);
    this.choseTtl ||= this.ttl.contains(control);
    this.revert();
    this.#read();
    const base = this.#base(this.place);
    const ttl = ttlOf(this.ttl) ?? record.set?.ttl ?? draft.zone.settings.default_ttl_s;
    if (base === record.set) draft.put(base, { ttl, data: base.data.with(record.at, this.data) });
    else if (type && (record.set || !this.isEmpty)) {
      if (record.set) draft.put(record.set, { data: record.set.data.with(record.at, null) });
      this.bases.set(keyOf(base), base);
      const free = base.data.indexOf(null);
      const at = free < 0 ? base.data.length : free;
      draft.put(base, { ttl, data: base.data.toSpliced(at, 1, this.data) });
      this.id = `${keyOf(base)} ${at}`;
    }
    draft.undoing = null;
    draft.keep();
  }

  /** Say what the edit means, and what is wrong with it. */
  explain() {
    const { draft, record, place, data } = this;
    const [base, noun] = [this.#base(place), NOUNS[place.type] ?? "record"];
    const was = record.set?.was ?? record.set;
    const isChanged = record.old !== undefined && (record.old !== data || base !== record.set);
    const others = present(base).filter((each) => base !== record.set || each !== record.data);
    const hasAlias = noun === "address" && draft.get({ ...place, type: "ALIAS" }).data.some(Boolean);
    const notes = [
      base !== record.set && `For ${inLetters(bare(place.name))}.`,
      isChanged &&
        was.ttl > 0 &&
        `Some visitors get the old ${noun} for up to ${lasting(was.ttl)} after you save.`,
      others.includes(data) && "This record is there already.",
      others.length &&
        ttlOf(this.ttl) !== base.ttl &&
        `The time holds for all ${place.type} records of the name.`,
      hasAlias && "The name has an ALIAS, whose addresses will replace this one.",
    ];
    const old = isChanged && h("span", null, "was ", h("code", null, shown(record.set.type, record.old)));
    show(this.about, old, h("span", { class: "quiet" }, notes.filter(Boolean).join(" ")));
    const fault = draft.fault?.key === keyOf(place) ? draft.fault.text : "";
    const isTime = ttlOf(this.ttl) !== null || !this.ttl.control.value;
    setText(this.problem, isTime ? fault : "Write the time as a number of seconds.");
    this.controls.at(-1).setAttribute("aria-invalid", Boolean(fault));
    setText(this.another, `Add another ${noun}`);
    this.another.hidden = SINGLE.includes(place.type) || this.isEmpty;
  }
}
