// The inline editor for one record. Every keystroke updates the draft, so leaving the row keeps the edit.

import { h, setText, show } from "../../dom.js";
import { input, labelledCheck } from "../../form.js";
import { stripDot } from "../../format.js";
import { live } from "../../live.js";
import { identity } from "../../rights.js";
import { checkPage } from "../../services/check_changes.js";
import { isReverseZone } from "../hosts.js";
import { mayReset } from "../views/origins.js";
import { liveRecords, rrsetKey } from "./draft.js";
import { displayNameIn, parseOwner, toUnicode } from "./names.js";
import { readingKey, typedIn } from "./reading.js";
import {
  disabledRdata,
  displayRdata,
  fieldsForType,
  formatTtl,
  isDisabled,
  joinRdata,
  plainRdata,
  SINGLETON_TYPES,
  splitRdata,
  TYPES,
} from "./values.js";

const TTL_PRESETS = [60, 300, 900, 3_600, 14_400, 86_400];
const NOUNS = { A: "address", AAAA: "address", MX: "server", NS: "server", TXT: "value" };

/**
 * Create a labelled drop-down of `[value, text]` options. Choosing "Other…" replaces it with a text input.
 * The label's `control` property is whichever of the two is shown.
 */
function selectOrInput(label, options, value, other) {
  const option = ([item, text]) => h("option", { value: item }, text);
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

export function ttlField(ttl) {
  const options = [...new Set([...TTL_PRESETS, ttl])]
    .sort((a, b) => a - b)
    .map((item) => [item, formatTtl(item)]);
  return selectOrInput("TTL", options, ttl, "TTL (seconds)");
}

/** Return the seconds entered in a `ttlField`, or null if the input is invalid. */
export function readTtl({ control }) {
  return /^\d{1,10}$/.test(control.value.trim()) ? Number(control.value) : null;
}

const commentText = (comments) => comments.map(({ content }) => content).join("\n");

/** Return the record types to offer, limited by the token's record restrictions. */
function offeredTypes() {
  const lists = identity.only.map((rule) => rule.split(/[ ,]+/).slice(1));
  return lists.length && lists.every((list) => list.length) ? [...new Set(lists.flat())] : Object.keys(TYPES);
}

/** Return a link to the health check of the service that an ALIAS points to, or null for any other target. */
function checkLink(target) {
  const [, service, suffix] = /^([a-z0-9-]+)\.service\.(.*)$/.exec(target) ?? [];
  const isOrigin = (origin) => stripDot(origin) === stripDot(suffix || ".");
  if (!service || !live.status?.dns?.origins.some(isOrigin)) return null;
  return h("a", { href: checkPage(service) }, "Show health check");
}

export class Editor {
  /** The original state of each edited RRset. The table shows these, so rows don't move during typing. */
  originals = new Map();
  /** What the fields contain, as `{name, type, data}`, or null if the node has nothing new to read. */
  #typed = null;
  /** The node's latest readings, by `readingKey`. */
  #readings = new Map();
  #onRead = ({ detail: readings }) => {
    if (!this.element.isConnected) return this.draft.removeEventListener("read", this.#onRead);
    if (!this.#typed || !readings.has(readingKey(this.#typed))) return undefined;
    this.#readings = readings;
    return this.#updateDraft();
  };

  /**
   * `record` is a row from `recordRows`, or a partial `{name, type, ttl, data}` for a new record.
   * `actions` is the table.
   */
  constructor(draft, record, actions) {
    const zone = draft.zone.name;
    const types = offeredTypes();
    const usual = isReverseZone(zone) && types.includes("PTR") ? "PTR" : types[0];
    const { name, type = usual } = record.set ?? record;
    Object.assign(this, { draft, record, id: record.id });
    if (record.set) this.originals.set(rrsetKey(record.set), record.set);

    this.unread = record.set && typedIn(record.set).find(({ data }) => data === plainRdata(record.data));
    const value = name ? displayNameIn(draft.zone, this.unread?.name ?? name) : "";
    const placeholder = isReverseZone(zone) ? "IP address" : "www or @";
    this.name = input({ value, class: "mono", placeholder, readonly: type === "SOA" });
    const typeOption = (item) => [item, TYPES[item] ? `${item}: ${TYPES[item][0]}` : item];
    this.type = selectOrInput("Type", [...new Set([...types, type])].map(typeOption), type, "Type");
    this.initialTtl = record.data ? (record.set ?? record).ttl : draft.zone.settings.default_ttl_s;
    this.ttl = ttlField(this.initialTtl);
    this.comments = h("textarea", { rows: 1, placeholder: "Never sent in DNS answers" });
    this.disabled = input({ type: "checkbox", checked: isDisabled(record.data ?? "") });
    this.values = h("div", { class: "values" });
    this.about = h("p", { class: "about", id: "editor-about" });
    this.problem = h("p", { class: "problem", id: "editor-problem", role: "alert" });
    const linkButton = (text, onclick) => h("button", { type: "button", class: "plain", onclick }, text);
    this.addAnotherButton = linkButton("", () => actions.add(this.target, this.id));
    const isSavedAndAdmin = identity.admin && record.old !== undefined;
    const buttons = [
      isSavedAndAdmin && type === "ALIAS" && checkLink(record.old),
      isSavedAndAdmin &&
        ["A", "AAAA"].includes(type) &&
        linkButton("Fail over…", () => actions.failOver(name)),
      this.addAnotherButton,
      record.set &&
        mayReset(draft, record.set) &&
        linkButton("Reset", () => {
          this.revert();
          actions.reset([record]);
        }),
      record.old !== undefined && type !== "SOA" && linkButton("Duplicate", () => actions.duplicate(record)),
      record.set &&
        type !== "SOA" &&
        linkButton("Delete", () => {
          this.revert();
          actions.remove([record]);
        }),
      record.old === undefined
        ? !record.set &&
          linkButton("Cancel", () => {
            this.revert();
            actions.close();
          })
        : linkButton("Revert", () => {
            this.revert();
            actions.revertRecord(record);
          }),
      h("button", { class: "small" }, "Done"),
    ];
    const listeners = {
      oninput: (event) => this.#onInput(event),
      onsubmit: (event) => {
        event.preventDefault();
        actions.close();
      },
      onkeydown: (event) => {
        if (event.isComposing) return;
        if (event.key === "Escape") {
          this.revert();
          actions.close();
        }
        const isNewComment = event.shiftKey && event.target === this.comments;
        if (event.key === "Enter" && !event.target.matches("button, a") && !isNewComment) {
          event.preventDefault();
          actions.close();
        }
      },
    };
    const nameField = h("label", null, h("span", null, "Name"), this.name);
    const commentField = h("label", null, h("span", null, "Comment"), this.comments);
    const disabledField = type !== "SOA" && labelledCheck("Disabled", this.disabled);
    const annotation = h("div", { class: "annotation" }, commentField, disabledField);
    const form = h(
      "form",
      { class: "editor", "aria-label": record.set ? "Edit record" : "New record", ...listeners },
      [nameField, this.type, this.values, this.ttl, annotation, this.problem],
      h("div", { class: "foot" }, this.about, h("p", { class: "end" }, buttons)),
    );
    this.element = h("tr", { class: "editing" }, h("td", { colspan: 5 }, form));
    this.#drawFields(type, record.data ? plainRdata(record.data) : undefined);
    this.#readFields();
  }

  focus() {
    const { set, name, data } = this.record;
    const startsAtValue = set || (name && !data); // A duplicate has a value, but needs another name.
    const first = startsAtValue ? this.controls.at(-1) : this.name;
    first.focus({ preventScroll: true });
    first.select();
    this.element.scrollIntoView({ block: "nearest" });
  }

  /** Undo all changes that this editor made to the draft. */
  revert() {
    for (const base of this.originals.values())
      if (base.isReset) this.draft.reset(base);
      else this.draft.put(base);
    this.id = this.record.id;
  }

  #drawFields(type, data) {
    const last = this.controls?.at(-1).value ?? "";
    this.fieldsType = type;
    this.fields = fieldsForType(type, data);
    const usual = this.fields.map((field) => field.defaultValue ?? "").with(-1, last);
    this.initialValues = data === undefined ? null : splitRdata(type, data);
    this.controls = this.fields.map(({ kind, example }, index) => {
      const properties = {
        class: "mono",
        placeholder: example,
        inputmode: kind === "number" && "numeric",
        "aria-describedby": "editor-problem editor-about",
      };
      const textareaProperties = { ...properties, rows: 1, spellcheck: "false", autocapitalize: "none" };
      const control = kind === "text" ? h("textarea", textareaProperties) : input(properties);
      return Object.assign(control, { value: (this.initialValues ?? usual)[index] });
    });
    const labelled = ({ label, kind }, index) =>
      h("label", { class: `for-${kind}` }, h("span", null, label), this.controls[index]);
    show(this.values, this.fields.map(labelled));
  }

  #original(target) {
    return this.originals.get(rrsetKey(target)) ?? this.draft.get(target);
  }

  /** Compute `target` (name and type) and `data` from the fields, and from the node's reading of them. */
  #readFields() {
    const { draft, record } = this;
    const zone = this.draft.zone.name;
    const entered = this.controls.map((control) => control.value);
    const isUntouched = this.initialValues?.every((text, index) => text === entered[index]);
    // Don't reparse an unchanged name. The relative form of www.example.com.example.com would be taken for
    // www.example.com.
    const isSameName = this.name.value === this.name.defaultValue && !this.unread;
    const unchangedName = isSameName && (record.set ?? record).name;
    const typed = {
      name: unchangedName || this.name.value.trim() || "@",
      type: this.fieldsType,
      data: isUntouched ? plainRdata(record.data) : joinRdata(this.fields, entered),
    };
    this.#typed = unchangedName && isUntouched ? null : typed;
    this.reading = this.#readings.get(readingKey(typed));
    this.isRead = !this.#typed || Boolean(this.reading?.name);
    const name = unchangedName || this.reading?.name || parseOwner(typed.name, zone);
    this.target = { name, type: this.fieldsType };
    const plain = this.reading?.name ? this.reading.data : typed.data;
    this.data = this.disabled.checked ? disabledRdata(plain) : plain;
    this.isEmpty = entered.every((text, index) => !text.trim() || text === this.fields[index].defaultValue);
    draft.editing = rrsetKey(this.target);
    const ttl = this.#inheritedTtl();
    if (!this.hasChosenTtl && ttl !== readTtl(this.ttl)) this.ttl.replaceWith((this.ttl = ttlField(ttl)));
    if (!this.hasTypedComments) this.comments.value = commentText(this.#inheritedComments());
  }

  /** All records of an RRset share one TTL, so a record takes that of the RRset that it joins. */
  #inheritedTtl() {
    const { ttl, data } = this.#original(this.target);
    const isBlank = this.isEmpty && !this.name.value;
    return data.length && !isBlank ? ttl : this.initialTtl;
  }

  /** Comments belong to the RRset. A record takes them along only if it was the last one of its RRset. */
  #inheritedComments() {
    const { set } = this.record;
    const { comments = [] } = this.#original(this.target);
    const isLastRecord = set && liveRecords(set).length <= 1;
    return !comments.length && isLastRecord ? (set.comments ?? []) : comments;
  }

  /** Return the comments in the field, one per line. Unchanged ones keep their author and time. */
  #readComments() {
    const inherited = this.#inheritedComments();
    if (!this.hasTypedComments || this.comments.value === commentText(inherited)) return inherited;
    const lines = this.comments.value.split("\n").map((line) => line.trim());
    return lines
      .filter(Boolean)
      .map((content) => inherited.find((old) => old.content === content) ?? { content });
  }

  #onInput(event) {
    const type = this.type.control.value.trim().toUpperCase();
    if (type !== this.fieldsType) this.#drawFields(type);
    // Choosing "Other…" has already removed the drop-down from its label, so only the path still shows it.
    this.hasChosenTtl ||= event.composedPath().includes(this.ttl);
    this.hasTypedComments ||= event.target === this.comments;
    this.#updateDraft();
  }

  /** Return the `typed` field for the RRset that gets the record (see reading.js). */
  #typedEntries(set, ttl) {
    const others = typedIn(set).filter(({ data }) => data !== plainRdata(this.data));
    if (this.isRead) return others;
    const { name, data } = this.#typed;
    return [...others, { name, data, ttl: this.hasChosenTtl ? ttl : undefined, error: this.reading?.error }];
  }

  #updateDraft() {
    const { draft, record, fieldsType: type } = this;
    this.revert();
    this.#readFields();
    const base = this.#original(this.target);
    const ttl = readTtl(this.ttl) ?? record.set?.ttl ?? draft.zone.settings.default_ttl_s;
    const comments = this.#readComments();
    const typed = this.#typedEntries(base, ttl);
    const hasOnlyComments = record.set?.data.length === 0;
    if (base === record.set && hasOnlyComments && this.isEmpty) draft.put(base, { comments });
    else if (base === record.set)
      draft.put(base, { ttl, data: base.data.toSpliced(record.at, 1, this.data), comments, typed });
    else if (type && ((record.set && !hasOnlyComments) || !this.isEmpty)) {
      if (hasOnlyComments) draft.put(record.set, { comments: [] });
      else if (record.set) draft.put(record.set, { data: record.set.data.with(record.at, null) });
      this.originals.set(rrsetKey(base), base);
      const free = base.data.indexOf(null);
      const index = free < 0 ? base.data.length : free;
      const data = base.data.toSpliced(index, 1, this.data);
      draft.put({ address: this.reading?.address, ...base }, { ttl, data, comments, typed });
      this.id = `${rrsetKey(base)} ${index}`;
    }
    draft.addEventListener("read", this.#onRead);
    draft.pendingUndo = null;
    draft.persist();
  }

  /** Show the effects of the edit and any validation error. */
  showHints() {
    const { draft, record, target, data } = this;
    const base = this.#original(target);
    const noun = NOUNS[target.type] ?? "record";
    const original = record.set?.was ?? record.set;
    const isChanged = record.old !== undefined && (record.old !== data || base !== record.set);
    const others = liveRecords(base).filter((item) => base !== record.set || item !== record.data);
    const notes = [
      base !== record.set && `Full name: ${toUnicode(stripDot(target.name))}.`,
      isChanged &&
        original.ttl > 0 &&
        `Resolvers may cache the old ${noun} for up to ${formatTtl(original.ttl)} after you save.`,
      others.includes(data) && "This record already exists.",
      others.length &&
        readTtl(this.ttl) !== base.ttl &&
        `The TTL applies to all ${target.type} records with this name.`,
      others.length &&
        this.hasTypedComments &&
        `The comment applies to all ${target.type} records with this name.`,
      target.type === "ALIAS" &&
        "The name follows the target's addresses. Unlike a CNAME, this works at the zone apex.",
    ];
    const old =
      isChanged && h("span", null, "was ", h("code", null, displayRdata(record.set.type, record.old)));
    show(this.about, old, h("span", { class: "quiet" }, notes.filter(Boolean).join(" ")));
    const fault = draft.fault?.key === rrsetKey(target) ? draft.fault.text : "";
    const isValidTtl = readTtl(this.ttl) !== null || !this.ttl.control.value;
    setText(this.problem, isValidTtl ? fault : "Enter the TTL in seconds.");
    this.controls.at(-1).setAttribute("aria-invalid", Boolean(fault));
    setText(this.addAnotherButton, `Add another ${noun}`);
    this.addAnotherButton.hidden = SINGLETON_TYPES.includes(target.type) || this.isEmpty;
  }
}
