// The dialogs that paste records into a zone, copy a zone, and replace an address in all zones. The node does
// the work. Each dialog shows the result of a dry run, and applies only what the user has seen.

import { send } from "../api.js";
import { diffList, notify } from "../changes.js";
import { dialog } from "../dialog.js";
import { announce, badge, h, loadingState, note, show } from "../dom.js";
import { field, fieldError, input, labelledCheck, setFieldError } from "../form.js";
import { pluralize, stripDot, summaryOf, toSentence } from "../format.js";
import { addressType, zonePage, zoneRoute } from "./hosts.js";
import { parseZone } from "./parse.js";
import { displayNameIn } from "./records/names.js";
import { PtrOffers } from "./records/ptr.js";
import { displayRdata } from "./records/values.js";
import { ImportPreview } from "./review.js";
import { fullName, splitView } from "./views/names.js";
import { callout, findingSentence, zoneLabel } from "./wording.js";

const PREVIEW_DELAY_MS = 500;
const REPLACE_TIMEOUT_MS = 300_000;
const PASTE_EXAMPLE = "www 300 A 192.0.2.1\n@ MX 10 mail.provider.example\n@ TXT v=spf1 mx -all";

/** On any input in `controls`, call `clear` at once, and `preview(signal)` when the typing pauses. */
function previewOnInput(controls, clear, preview) {
  let controller = new AbortController();
  const onInput = () => {
    controller.abort();
    const { signal } = (controller = new AbortController());
    clear();
    setTimeout(() => signal.aborted || !controls[0].isConnected || preview(signal), PREVIEW_DELAY_MS);
  };
  for (const control of controls) control.addEventListener("input", onInput);
}

export async function pasteRecords(zone, reload) {
  const text = h("textarea", { class: "mono pasted", spellcheck: "false", placeholder: PASTE_EXAMPLE });
  const replaces = input({ type: "checkbox" });
  const offers = new PtrOffers();
  const review = new ImportPreview((result) => {
    if (result) offers.update(result.ptr);
    const more = result?.more_ptr && note("There are too many addresses to offer all their PTR records.");
    return result && [offers.render(), more];
  }, "These records can’t be added.");
  const preview = () =>
    review.preview({
      zone: fullName(zone),
      part: "/paste",
      query: { replace: replaces.checked },
      body: new Blob([text.value], { type: "text/dns" }),
      changesZone: true,
    });
  const hasText = () => text.value.trim() !== "";
  const clear = () => review.clear(hasText() && loadingState());
  previewOnInput([text, replaces], clear, () => hasText() && preview());
  const run = async () => {
    if (!review.result) throw fieldError(text, "Enter valid records and wait for the preview.");
    const { added, removed } = review.result;
    const outcome = await review.run();
    return { ...outcome, added, removed, ptrText: await offers.save() };
  };
  const hint =
    "One record per line: name, optional TTL, type and value. Zone files, dig’s output, hosts files and CSV work too.";
  const content = [
    field("Records", text, hint),
    labelledCheck("Replace the records that have the same name and type", replaces),
    review.element,
  ];
  const title = `Paste records into ${zoneLabel(fullName(zone))}`;
  const outcome = await dialog(title, content, { action: "Add records", run, wide: true });
  if (!outcome) return;
  await reload();
  const undo = async () => {
    await send("POST", zoneRoute(fullName(zone), "/undo"), { serial: outcome.serial });
    await reload();
    notify("Undid the paste.");
  };
  const { added, removed, ptrText } = outcome;
  const summary = `Added ${pluralize(added, "record")}${removed ? ` and removed ${removed}` : ""}.`;
  // Undoing by serial would leave the PTR records behind, and comments alone get no serial of their own.
  const mayUndo = added + removed > 0 && !ptrText;
  notify(`${summary} ${ptrText}`.trim(), { undo: mayUndo && undo, kind: offers.hasFailed ? "warn" : "well" });
}

export async function copyZone(zone, go) {
  const name = input();
  const keepsTargets = input({ type: "checkbox" });
  const review = new ImportPreview(() => null, "The zone can’t be copied.");
  const preview = async (signal) => {
    if (!name.value.trim()) return;
    try {
      const target = await parseZone(name.value);
      const query = { source: zone.name, keep_targets: keepsTargets.checked };
      if (!signal.aborted) await review.preview({ zone: target, part: "/copy", query });
    } catch (error) {
      if (signal.aborted) return;
      review.clear();
      setFieldError(name, error.message);
    }
  };
  previewOnInput(
    [name, keepsTargets],
    () => review.clear(name.value.trim() !== "" && loadingState()),
    preview,
  );
  const run = () => {
    if (!review.result) throw fieldError(name, "Enter the name of a new zone and wait for the preview.");
    return review.run();
  };
  const source = zoneLabel(zone.name);
  const content = [
    field("Name of the new zone", name, "The copy has the same name servers, and is not signed."),
    labelledCheck(`Let CNAME, MX and similar records keep pointing to names in ${source}`, keepsTargets),
    review.element,
  ];
  const outcome = await dialog(`Copy ${source}`, content, { action: "Create zone", run, wide: true });
  if (!outcome) return;
  go(zonePage(outcome.zone));
  notify(`Created ${zoneLabel(outcome.zone)} as a copy of ${source}.`);
}

const hasStatus = (wanted) => (zone) => zone.status === wanted;

function replacementDiff(report, zones) {
  const lines = ({ zone, records }) => [
    [" ", zoneLabel(zone)],
    ...records.flatMap(({ name, type, disabled }) => {
      const suffix = disabled ? " (disabled)" : "";
      const line = (sign, address) => [sign, displayNameIn(splitView(zone), name), type, address + suffix];
      return [line("-", report.old), line("+", report.new)];
    }),
  ];
  return diffList(zones.flatMap(lines));
}

/** List what still has the old address after the replacement, and the findings of the zone check. */
function leftovers({ zones, mentions, more_mentions }) {
  const item = (kind, text) => h("li", { class: "note" }, badge(kind, text));
  const zoneItems = (replacement) => {
    const { zone, status, warnings } = replacement;
    const summary = summaryOf(replacement);
    const outcome = status === "unknown" ? "may not have been changed" : "can’t be changed";
    if (summary) return [item("bad", `${zoneLabel(zone)} ${outcome}. ${toSentence(summary)}`)];
    return warnings.map((finding) =>
      item("warn", `${stripDot(finding.name)}: ${findingSentence(finding)}`),
    );
  };
  const mention = ({ name, type, data }) =>
    item(
      "warn",
      `${stripDot(name)} ${type} has the address too, and stays as it is: ${displayRdata(type, data)}`,
    );
  const items = [...zones.flatMap(zoneItems), ...mentions.map(mention)];
  return items.length > 0 && h("ul", null, items, more_mentions && item("warn", "More records mention it."));
}

function replacementSummary(zones) {
  const count = zones.reduce((sum, { records }) => sum + records.length, 0);
  return `${pluralize(count, "record")} in ${pluralize(zones.length, "zone")}`;
}

export async function replaceAddress(reload) {
  const oldAddress = input({ class: "mono" });
  const newAddress = input({ class: "mono" });
  const result = h("div", { class: "review" });
  const offers = new PtrOffers();
  const addresses = () => ({ old: oldAddress.value.trim(), new: newAddress.value.trim() });
  const isComplete = () => Object.values(addresses()).every(addressType);
  let reviewed = null;
  const clear = () => {
    reviewed = null;
    show(result, isComplete() && loadingState());
  };
  const preview = async (signal) => {
    if (!isComplete()) return;
    const options = { signal, timeoutMs: REPLACE_TIMEOUT_MS, repeatable: true };
    const report = await send("POST", "/v1/dry-run/replace-address", addresses(), options).catch(
      (error) => error,
    );
    if (signal.aborted) return;
    if (report instanceof Error) return show(result, callout("bad", toSentence(report.message)));
    reviewed = report;
    offers.update(report.ptr);
    const ready = report.zones.filter(hasStatus("ready"));
    const summary = report.zones.length
      ? `${replacementSummary(ready)} to change.`
      : `No A or AAAA record has ${report.old}.`;
    const searched = note(`Searched ${pluralize(report.searched, "zone")}.`);
    const diff = ready.length > 0 && replacementDiff(report, ready);
    show(result, h("p", null, summary), diff, offers.render(), leftovers(report), searched);
    return announce(summary);
  };
  previewOnInput([oldAddress, newAddress], clear, preview);
  const run = async () => {
    for (const control of [oldAddress, newAddress])
      if (!addressType(control.value.trim())) throw fieldError(control, "Not a valid IP address.");
    if (!reviewed) throw new Error("Wait for a valid preview.");
    const ready = reviewed.zones.filter(hasStatus("ready"));
    if (!ready.length) throw new Error("There is nothing to change.");
    const expected = Object.fromEntries(ready.map(({ zone, digest }) => [zone, digest]));
    const options = { timeoutMs: REPLACE_TIMEOUT_MS };
    const report = await send("POST", "/v1/replace-address", { ...addresses(), expected }, options);
    // The PTR offers assume that every reviewed zone has changed.
    const isAsReviewed = report.zones.filter(hasStatus("done")).length === ready.length;
    return { ...report, ptrText: isAsReviewed ? await offers.save() : "No PTR record was changed." };
  };
  const content = [
    h("p", null, "This changes the A or AAAA records of all zones. Each zone’s history can undo its change."),
    h("div", { class: "addresses" }, field("Old address", oldAddress), field("New address", newAddress)),
    result,
  ];
  const report = await dialog("Replace an address", content, { action: "Replace", run, wide: true });
  if (!report) return;
  reload();
  const done = report.zones.filter(hasStatus("done"));
  const summary = `Changed ${replacementSummary(done)}. ${report.ptrText}`.trim();
  if (report.complete) notify(summary, { kind: offers.hasFailed ? "warn" : "well" });
  else await dialog("Some zones still have the address", [h("p", null, summary), leftovers(report)]);
}
