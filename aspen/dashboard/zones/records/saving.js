// The save bar of a zone. It shows the diff of the unsaved changes, validates them, and saves them.

import { send } from "../../api.js";
import { attempt, diffList, notify, SaveBar } from "../../changes.js";
import { badge, copyButton, note, refocus } from "../../dom.js";
import { pluralize, toSentence } from "../../format.js";
import { live } from "../../live.js";
import { fullName } from "../views/names.js";
import { zoneLabel } from "../wording.js";
import { conflictPrompt, findConflict, resolvedChanges } from "./conflicts.js";
import {
  liveComments,
  liveRecords,
  recordRows,
  rrsetKey,
  sameContent,
  sameRecords,
  servedRecords,
} from "./draft.js";
import { offerToEndChecks } from "./failover.js";
import { toWarning, warningList } from "./findings.js";
import { displayNameIn } from "./names.js";
import { PtrOffers } from "./ptr.js";
import { RecordReader, typedRecords } from "./reading.js";
import { authorName, isEntryOfSave, prepareUndo } from "./undo.js";
import { displayComments, displayRdata, formatTtl, fromApi, toApi, TYPES } from "./values.js";

const DRY_RUN_DELAY_MS = 500;
const INCOMPLETE_CHECK = "This list may be incomplete. After saving, choose “Check zone” under Actions.";
const INCOMPLETE_OFFERS = "More addresses change than PTR records can be offered for. Save them in parts.";
const NO_PERMISSION = "You have no permission to save these changes. They are kept in this browser.";
const NOT_PERSISTED = "The browser can’t store these changes. Save them before you leave.";

const editedRows = (change) => recordRows(change).filter(({ state }) => state);
const countChanges = (changes) => pluralize(changes.flatMap(editedRows).length, "change");
const remark = (kind, text, fix) => note(badge(kind, text), " ", fix);
const isRejection = ({ status }) => status >= 400 && status < 500 && status !== 401;

function requestBody(changes) {
  const request = (change) => {
    const { name, type, ttl, was } = change;
    const data = liveRecords(change);
    const comments = liveComments(change);
    const target = { name, type, expected: toApi(was) };
    if (change.isReset) return { op: "reset", ...target };
    if (sameRecords(change, was)) return { op: "comment", ...target, comments };
    if (!data.length && !comments.length) return { op: "delete", ...target };
    return { op: "set", ...target, ...toApi({ ttl, data, comments: change.comments && comments }) };
  };
  return { changes: changes.map(request) };
}

function diffLines(change, zone) {
  const { name, type, ttl, was } = change;
  const showsTtl = ttl !== (was.data.length ? was.ttl : zone.settings.default_ttl_s);
  const ttlSuffix = (seconds) => (showsTtl ? `  (TTL ${formatTtl(seconds)})` : "");
  const line = (sign, data, seconds) => [
    sign,
    displayNameIn(zone, name),
    type,
    displayRdata(type, data) + ttlSuffix(seconds),
  ];
  const isRecordEdited = ({ at }) =>
    change.data[at] !== was.data[at] || (at in change.data && ttl !== was.ttl);
  const recordLines = editedRows(change)
    .filter(isRecordEdited)
    .flatMap(({ state, data, old }) => [
      ...(state === "new" ? [] : [line("-", old, was.ttl)]),
      ...(state === "deleted" ? [] : [line("+", data, ttl)]),
    ]);
  const oldComments = displayComments(was);
  const newComments = displayComments({ comments: liveComments(change) });
  const commentLines = (sign, texts, others) =>
    texts
      .filter((text) => !others.includes(text))
      .map((text) => [sign, displayNameIn(zone, name), type, text]);
  return [
    ...recordLines,
    ...(change.isReset ? [[" ", displayNameIn(zone, name), type, "follows the zone again"]] : []),
    ...commentLines("-", oldComments, newComments),
    ...commentLines("+", newComments, oldComments),
  ];
}

export class SaveController {
  /** The result of the latest successful dry run, and the `#dryRunState` that it is for. */
  #review = { warnings: [], notes: [], state: null };
  #ptrOffers = new PtrOffers(() => this.draw());
  #dryRunState = "";
  #dryRunController = new AbortController();
  #renderedState = "";

  /** `add({name, type})` opens an editor for a new record. It is falsy on tabs that have no editor. */
  constructor(draft, add) {
    Object.assign(this, { draft, add });
    this.saveBar = new SaveBar({ save: () => this.#save(), discard: () => this.#discard() });
    this.reader = new RecordReader(draft);
    draft.addEventListener("change", () => this.draw());
    draft.signal.addEventListener("abort", () => this.#dryRunController.abort());
    live.subscribe(() => this.draw(), draft.signal); // The token may have lost a permission.
    this.draw();
  }

  /** Record the conflicts or the validation error from a rejected request. */
  #handleRejection({ status, code, body, summary }) {
    const { draft } = this;
    this.#setReview();
    for (const { now, by, at_ms, ...rrset } of body.conflicts ?? []) {
      const current = fromApi(now);
      draft.updateSaved(rrset, current);
      draft.conflicts.set(rrsetKey(rrset), { theirs: current, by, at_ms });
    }
    if (code === "changed_since") return draft.persist();
    const isCulprit = ({ name, type }) =>
      body.rule === "alias" && !body.record
        ? /^A+$/.test(type) && draft.aliases.has(name)
        : ` ${body.record} `.includes(` ${name} `);
    const candidates = [...draft.changes.values()].filter(isCulprit);
    const change = candidates.find(({ type }) => `${body.record} `.includes(` ${type} `)) ?? candidates[0];
    let text = toSentence(summary);
    const { label, example } = TYPES[change?.type]?.[1] ?? {};
    if (/^A+$/.test(change?.type) && body.rule === "syntax" && body.field === "data")
      text = `Not a valid ${label}, such as ${example}. Use A for IPv4, AAAA for IPv6, CNAME for a name.`;
    if (body.rule === "cname-at-apex") text = "A CNAME is not allowed at the zone apex. Use ALIAS instead.";
    if (body.rule === "cname-alone") text = "A CNAME must be the only record with its name.";
    if (status === 413 && !change) text += " Save fewer changes, or import a zone file.";
    const where = change ? `${displayNameIn(draft.zone, change.name)} ${change.type}: ` : "";
    draft.fault = { key: change && rrsetKey(change), where, text };
    return draft.emit();
  }

  #setReview({ warnings = [], more_warnings, ptr = [], more_ptr } = {}, state = null) {
    const notes = [more_warnings && INCOMPLETE_CHECK, more_ptr && INCOMPLETE_OFFERS].filter(Boolean);
    this.#review = { warnings, notes, state };
    this.#ptrOffers.update(ptr);
  }

  /** Find out what the changes would bring. The response also names the authors of conflicts. */
  async #dryRun(body, signal) {
    const { draft } = this;
    const state = this.#dryRunState;
    const path = `${draft.dryRunPath}/records?check=false`;
    try {
      this.#setReview(await send("POST", path, body, { signal, repeatable: true }), state);
      draft.emit();
    } catch (error) {
      if (!isRejection(error)) throw error;
      this.#handleRejection(error);
    }
  }

  /** Return true if a dry run of the changes finds a warning or an offer that the user hasn't seen yet. */
  async #hasUnseenFindings(changes) {
    if (!changes.length || this.#review.state === this.#dryRunState) return false;
    const shown = () =>
      [...this.#review.warnings, ...this.#ptrOffers.possible].map((item) => JSON.stringify(item));
    const seen = new Set(shown());
    await this.#dryRun(requestBody(changes));
    return shown().some((item) => !seen.has(item));
  }

  /** Run a dry run once the changes stop changing, and the node has read all of them. */
  #scheduleDryRun(changes, theirs) {
    const { draft } = this;
    const body = requestBody(changes);
    const before = this.#dryRunState;
    const typed = typedRecords(draft);
    this.#dryRunState = JSON.stringify([body, theirs, typed.map(({ name, error }) => [name, error])]);
    if (this.#dryRunState === before) return;
    this.#dryRunController.abort();
    const { signal } = (this.#dryRunController = new AbortController());
    draft.fault = null;
    const unreadable = typed.find(({ error }) => error);
    if (unreadable) {
      const { name, type, change, error } = unreadable;
      const where = `${displayNameIn(draft.zone, name)} ${type}: `;
      draft.fault = { key: rrsetKey(change), where, text: toSentence(error) };
    }
    if (!changes.length || unreadable) this.#setReview();
    setTimeout(() => {
      if (signal.aborted || !changes.length || typed.length || !draft.mayChange()) return;
      this.#dryRun(body, signal).catch(() => {}); // The header reports node failures.
    }, DRY_RUN_DELAY_MS);
  }

  async #save() {
    const { draft, saveBar } = this;
    draft.emit("close");
    draft.emit();
    await this.reader.finish();
    if (typedRecords(draft).length) throw new Error("nothing was saved");
    const sent = [...draft.changes];
    const changes = resolvedChanges(draft);
    const unresolvedInput = () => saveBar.content.querySelector("fieldset:not(:has(:checked)) [type=radio]");
    if (unresolvedInput()) {
      refocus(unresolvedInput());
      throw new Error("choose which version to keep");
    }
    this.#dryRunController.abort();
    if (await this.#hasUnseenFindings(changes))
      throw new Error("not saved yet. Review this, then save again");
    const ptrChanges = this.#ptrOffers.chosen;
    let response = null;
    try {
      // Retrying is safe: the `expected` precondition rejects a change that was already applied.
      const path = `${draft.path}/records`;
      if (changes.length) response = await send("POST", path, requestBody(changes), { repeatable: true });
      for (const change of changes) draft.updateSaved(change, change);
    } catch (error) {
      if (!isRejection(error)) throw error;
      this.#handleRejection(error);
      if (error.code !== "changed_since") throw new Error("nothing was saved");
      if (changes.some((item) => !sameContent(item, draft.stored(item)))) {
        if (draft.signal.aborted) throw new Error("someone else has changed the same record");
        return refocus(unresolvedInput() ?? saveBar.title);
      }
    }
    for (const [key, change] of sent) if (draft.changes.get(key) === change) draft.changes.delete(key);
    this.#finish();
    const undo = response?.changed ? () => prepareUndo(draft, isEntryOfSave(changes, response.serial)) : null;
    const saved = changes.length ? `Saved ${countChanges(changes)}.` : "Kept the stored records.";
    const ptrReport = await this.#ptrOffers.save(ptrChanges);
    notify(`${saved} ${ptrReport}`.trim(), { undo, kind: this.#ptrOffers.hasFailed ? "warn" : "well" });
    draft.load().catch(() => {}); // If this fails, the next poll reloads the records.
    attempt(() => offerToEndChecks(changes.map(({ type, was }) => ({ type, data: servedRecords(was) }))));
  }

  #discard() {
    const { draft } = this;
    const changes = new Map(draft.changes);
    draft.emit("close");
    draft.changes.clear();
    this.#finish();
    const undo = () => {
      for (const [key, change] of changes) if (!draft.changes.has(key)) draft.changes.set(key, change);
      draft.persist();
    };
    if (changes.size) notify(`Discarded ${countChanges([...changes.values()])}.`, { undo });
  }

  #finish() {
    this.draft.pendingUndo = null;
    this.draft.conflicts.clear();
    this.draft.persist();
    this.draft.emit("return");
  }

  draw() {
    const { draft, saveBar } = this;
    const changes = [...draft.changes.values()];
    const resolved = resolvedChanges(draft);
    const conflicts = changes.flatMap((change) => findConflict(draft, change) ?? []);
    const theirs = conflicts.map((conflict) => conflict.theirs);
    this.#scheduleDryRun(resolved, theirs);
    const maySave = changes.every((change) => draft.mayChange(change));
    const { pendingUndo: undoing, isPersisted: isKept } = draft;
    const before = this.#renderedState;
    const fault = maySave && draft.fault?.key !== draft.editing && draft.fault;
    this.#renderedState = JSON.stringify([
      this.#dryRunState,
      conflicts,
      this.#review.warnings,
      this.#review.notes,
      this.#ptrOffers,
      undoing,
      fault,
      maySave,
      isKept,
    ]);
    if (!changes.length && !undoing) return saveBar.hide();
    if (this.#renderedState === before) return;

    const lines = changes.flatMap((change) =>
      findConflict(draft, change) ? [] : diffLines(change, draft.zone),
    );
    const text = () =>
      changes.flatMap((change) => diffLines(change, draft.zone).map((line) => line.join(" ")));
    const copy = copyButton(() => text().join("\n"), "your changes");
    const findings = this.#review.warnings.map((finding) => toWarning(draft, finding, this.add));
    const content = [
      conflicts.map((conflict) => conflictPrompt(draft, conflict)),
      lines.length > 0 && diffList(lines),
      fault && remark("bad", fault.where + fault.text),
      maySave ? !isKept && remark("warn", NOT_PERSISTED, copy) : remark("bad", NO_PERMISSION, copy),
      warningList([...(undoing?.notes ?? []), ...findings]),
      this.#ptrOffers.render(),
      this.#review.notes.map((text) => note(text)),
    ];
    const unsaved = undoing?.title
      ? undoing.title + countChanges(resolved)
      : pluralize(resolved.flatMap(editedRows).length, "unsaved change");
    const state = changes.length ? unsaved : "Nothing to undo";
    const title = conflicts.length
      ? `Conflict: ${authorName(conflicts[0].by ?? "someone else")} changed the same record`
      : state;
    const ptrCount = this.#ptrOffers.chosen.length;
    const andPtr = ptrCount ? ` and ${pluralize(ptrCount, "PTR record")}` : "";
    const action = resolved.length ? `Save ${countChanges(resolved)}${andPtr}` : "Keep theirs";
    const focused = saveBar.content.contains(document.activeElement) && document.activeElement;
    saveBar.show(
      `${title} in ${zoneLabel(fullName(draft.zone))}`,
      content,
      maySave && changes.length ? action : null,
    );
    saveBar.problem.textContent = ""; // Any error referred to the previous changes.
    saveBar.buttons.firstChild.textContent = conflicts.length ? "Discard mine" : "Discard";
    const selector = `[data-key="${CSS.escape(focused.dataset?.key)}"]`;
    if (focused) refocus(saveBar.content.querySelector(selector) ?? saveBar.title);
  }
}
