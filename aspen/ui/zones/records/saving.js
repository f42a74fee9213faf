// The bar of a zone's unsaved changes: their difference, what a dry run says of them, and the save.

import { send } from "../../api.js";
import { Dock, button, difference, tell } from "../../changes.js";
import { badge, copier, note, refocus } from "../../dom.js";
import { bare, counted } from "../../format.js";
import { plain } from "../wording.js";
import { conflictOf, decided, question } from "./conflicts.js";
import { keyOf, present, recordsOf, same } from "./draft.js";
import { nameIn } from "./names.js";
import { prepareUndo, whoIs } from "./undo.js";
import { TYPES, lasting, shown } from "./values.js";

const PAUSE_MS = 500; // in typing, before the dry run
const NOTES = 4; // warnings at a time
const NEEDS_ADDRESS = { MX: "receive mail", NS: "be asked", SRV: "be reached" };
const NO_RIGHT = "You have no right to save these changes. They stay in this browser.";
const NOT_KEPT = "This browser can’t keep the changes: save them before you leave.";

const edited = (change) => recordsOf(change).filter(({ state }) => state);
const many = (changes) => counted(changes.flatMap(edited).length, "change");
const remark = (kind, text, mend) => note(badge(kind, text), " ", mend);
const isRefusal = ({ status }) => status >= 400 && status < 500 && status !== 401;

function bodyOf(changes) {
  const request = ({ name, type, ttl, was }, data) =>
    data.length ? { op: "set", name, type, ttl, data, was } : { op: "delete", name, type, was };
  return { changes: changes.map((change) => request(change, present(change))) };
}

function linesOf(change, zone) {
  const { name, type, ttl, was } = change;
  const isTimed = ttl !== (was.data.length ? was.ttl : zone.settings.default_ttl_s);
  const time = (seconds) => (isTimed ? `  (for ${lasting(seconds)})` : "");
  const line = (sign, data, seconds) => [sign, nameIn(zone, name), type, shown(type, data) + time(seconds)];
  return edited(change).flatMap(({ state, data, old }) => [
    ...(state === "new" ? [] : [line("-", old, was.ttl)]),
    ...(state === "deleted" ? [] : [line("+", data, ttl)]),
  ]);
}

export class Saving {
  #warnings = [];
  #checked = "";
  #checking = new AbortController();
  #drawn = "";

  /** `add({name, type})` opens an editor, where the page has one. */
  constructor(draft, add) {
    Object.assign(this, { draft, add });
    this.dock = new Dock({ save: () => this.#save(), discard: () => this.#discard() });
    draft.addEventListener("change", () => this.draw());
    draft.signal.addEventListener("abort", () => this.#checking.abort());
    this.draw();
  }

  /** Note what the node has against the changes. */
  #refused({ code, body, reason }) {
    const { draft } = this;
    this.#warnings = [];
    for (const { now, by, at_ms, ...place } of body.conflicts ?? []) {
      draft.learn(place, now);
      draft.conflicts.set(keyOf(place), { theirs: now, by, at_ms });
    }
    if (code === "changed_since") return draft.keep();
    const named = [...draft.changes.values()].filter(({ name }) => ` ${body.record} `.includes(` ${name} `));
    const change = named.find(({ type }) => `${body.record} `.includes(` ${type} `)) ?? named[0];
    let text = plain(reason.replace(/^in the record `.*?`: /s, ""));
    const { label, example } = TYPES[change?.type]?.[1] ?? {};
    if (/^A+$/.test(change?.type) && body.rule === "syntax" && /address/.test(text))
      text = `This is no ${label}, such as ${example}. IPv4 has the type A, IPv6 AAAA, a name CNAME.`;
    if (body.rule === "cname-alone")
      text = "A name with a CNAME can have no other record, nor a second CNAME.";
    const where = change ? `${nameIn(draft.zone, change.name)} ${change.type}: ` : "";
    draft.fault = { key: change && keyOf(change), where, text };
    return draft.announce();
  }

  /** Ask for a dry run, once the changes have stayed the same for a moment. It names the authors of `theirs`. */
  #check(changes, theirs) {
    const [{ draft }, body, before] = [this, bodyOf(changes), this.#checked];
    this.#checked = JSON.stringify([body, theirs]);
    if (this.#checked === before) return;
    this.#checking.abort();
    const { signal } = (this.#checking = new AbortController());
    draft.fault = null;
    if (!changes.length) this.#warnings = [];
    setTimeout(async () => {
      if (signal.aborted || !changes.length || !draft.mayChange()) return;
      try {
        const found = await send("POST", `${draft.dryPath}/records`, body, { signal, repeatable: true });
        this.#warnings = found.warnings;
        draft.announce();
      } catch (error) {
        if (isRefusal(error)) this.#refused(error); // the header tells of a node that fails
      }
    }, PAUSE_MS);
  }

  async #save() {
    const { draft, dock } = this;
    draft.announce("close");
    draft.announce();
    const [sent, changes] = [[...draft.changes], decided(draft)];
    const unanswered = () => dock.content.querySelector("fieldset:not(:has(:checked)) input");
    if (unanswered()) throw (refocus(unanswered()), new Error("choose first what the record shall be"));
    this.#checking.abort();
    let answer = null;
    try {
      // With `was`, a change that has been made is refused the second time.
      const path = `${draft.path}/records`;
      if (changes.length) answer = await send("POST", path, bodyOf(changes), { repeatable: true });
      for (const change of changes) draft.learn(change, change);
    } catch (error) {
      if (!isRefusal(error)) throw error;
      this.#refused(error);
      if (error.code !== "changed_since") throw new Error("nothing was saved");
      if (changes.some((each) => !same(each, draft.stored(each)))) return refocus(unanswered() ?? dock.title);
    }
    for (const [key, change] of sent) if (draft.changes.get(key) === change) draft.changes.delete(key);
    this.#finish();
    const undo = answer?.changed ? () => prepareUndo(draft, ({ serial }) => serial === answer.serial) : null;
    tell(changes.length ? `Saved ${many(changes)}.` : "The records stay as they were saved.", { undo });
    draft.load().catch(() => {}); // the page reads them again by itself
  }

  #discard() {
    const { draft } = this;
    const changes = new Map(draft.changes);
    draft.announce("close");
    draft.changes.clear();
    this.#finish();
    const undo = () => {
      for (const [key, change] of changes) if (!draft.changes.has(key)) draft.changes.set(key, change);
      draft.keep();
    };
    if (changes.size) tell(`Discarded ${many([...changes.values()])}.`, { undo });
  }

  #finish() {
    this.draft.undoing = null;
    this.draft.conflicts.clear();
    this.draft.keep();
    this.draft.announce("return");
  }

  #warning({ name, type, rule, reason }) {
    const [owner, target] = [nameIn(this.draft.zone, name), /(\S+): /.exec(reason)?.[1]];
    if (/no such name/.test(reason)) return [`${owner} points to ${bare(target)}, which doesn’t exist.`];
    if (rule !== "no-address") return [`${owner}${type && ` ${type}`}: ${plain(reason)}`];
    const place = { name: target.toLowerCase(), type: "A" };
    const mend = this.add && this.draft.mayChange(place) && (() => this.add(place));
    return [
      `${bare(target)} has no address, so it can’t ${NEEDS_ADDRESS[type]}.`,
      mend && "Add its address",
      mend,
    ];
  }

  draw() {
    const { draft, dock } = this;
    const [changes, chosen] = [[...draft.changes.values()], decided(draft)];
    const conflicts = changes.flatMap((change) => conflictOf(draft, change) ?? []);
    const theirs = conflicts.map((conflict) => conflict.theirs);
    this.#check(chosen, theirs);
    const may = changes.every((change) => draft.mayChange(change));
    const [{ undoing, isKept }, before] = [draft, this.#drawn];
    const fault = may && draft.fault?.key !== draft.editing && draft.fault;
    this.#drawn = JSON.stringify([this.#checked, conflicts, this.#warnings, undoing, fault, may, isKept]);
    if (!changes.length && !undoing) return dock.hide();
    if (this.#drawn === before) return;

    const lines = changes.flatMap((change) => (conflictOf(draft, change) ? [] : linesOf(change, draft.zone)));
    const text = () => changes.flatMap((change) => linesOf(change, draft.zone).map((line) => line.join(" ")));
    const copy = copier(() => text().join("\n"), "your changes");
    const warnings = [...(undoing?.notes ?? []), ...this.#warnings.map((each) => this.#warning(each))];
    const warning = ([said, mend, work]) =>
      remark("warn", said, mend && button(mend, work, { class: "plain" }));
    const content = [
      conflicts.map((conflict) => question(draft, conflict)),
      lines.length > 0 && difference(lines),
      fault && remark("bad", fault.where + fault.text),
      may ? !isKept && remark("warn", NOT_KEPT, copy) : remark("bad", NO_RIGHT, copy),
      warnings.slice(0, NOTES).map(warning),
      warnings.length > NOTES && note(`And ${counted(warnings.length - NOTES, "more warning")}.`),
    ];
    const unsaved = undoing?.title ? undoing.title + many(chosen) : `${many(chosen)}, not saved yet`;
    const state = changes.length ? unsaved : "The undo has nothing to change";
    const title = conflicts.length
      ? `Not saved: ${whoIs(conflicts[0].by ?? "somebody")} changed the same record meanwhile`
      : state;
    const action = chosen.length ? `Save ${many(chosen)}` : "Keep theirs";
    const focused = dock.content.contains(document.activeElement) && document.activeElement;
    dock.show(title, content, may && changes.length ? action : null);
    dock.problem.textContent = ""; // it was about other changes
    dock.buttons.firstChild.textContent = conflicts.length ? "Discard mine" : "Discard";
    const again = `[data-key="${CSS.escape(focused.dataset?.key)}"]`;
    if (focused) refocus(dock.content.querySelector(again) ?? dock.title);
  }
}
