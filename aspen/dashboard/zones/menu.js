// The actions menu of a zone: paste, import, export, copy, disable and delete.

import { get, json, send } from "../api.js";
import { button, notify } from "../changes.js";
import { dialog, menuButton } from "../dialog.js";
import { download, h, note } from "../dom.js";
import { field, fieldError, input } from "../form.js";
import { formatCount, pluralize, stripDot, toSentence } from "../format.js";
import { mayWrite, mayWriteIn } from "../rights.js";
import { conflictError, fingerprintOf, sendIf } from "../save.js";
import { copyZone, pasteRecords } from "./bulk.js";
import { asciiName, zoneFileName, zonePage, zoneRoute } from "./hosts.js";
import { showZoneCheck } from "./records/findings.js";
import { toUnicode } from "./records/names.js";
import { delegationEdits, FILE_FORMATS, ImportPreview, readZoneFile } from "./review.js";
import { saveSettings } from "./settings.js";
import { displayFullName, fullName } from "./views/names.js";
import { callout, delegationTitle, withFindings, wordedFor, zoneLabel } from "./wording.js";

// History stores a diff only up to this many records, old and new together. Half as many if signed.
const MAX_HISTORY_DIFF_RECORDS = 5_000;
const IMPORT_SCOPES = {
  view: "The file has an SOA record, so it is the whole view. Records that it lacks will be hidden.",
  differences: "The file has no SOA record, so it lists only differences. Other records will be inherited.",
};

const mayPaste = (zone) => !zone.secondary && !zone.presigned && mayWriteIn(zone, "record");

export function zoneMenu(zone, { go, reload }) {
  const name = zoneLabel(zone.name);
  const mayChange = mayWriteIn(zone, "zone");
  const enable = async (enabled) => {
    const saved = await saveSettings(zone, { enabled: !enabled }, { enabled });
    await reload();
    const text = enabled ? `Enabled ${name}.` : `Disabled ${name}. It is no longer served.`;
    notify(...withFindings(text, saved, { undo: () => enable(!enabled) }));
  };
  const label = "Actions";
  const access = `#/access?zone=${encodeURIComponent(stripDot(zone.name))}`;
  return menuButton(label, [
    mayPaste(zone) && ["Paste records…", () => pasteRecords(zone, reload)],
    mayChange && !zone.secondary && ["Import zone file…", () => importFile(zone, reload)],
    ["Export zone file", () => exportZone(zone)],
    mayWrite("zone", "*") && ["Copy zone…", () => copyZone(zone, go)],
    ["Check zone", () => showZoneCheck(zone)],
    [delegationTitle(zone), () => go(zonePage(zone.name, "/registrar"))],
    mayWrite("admin") && ["Create access token…", () => go(access)],
    mayChange && [zone.settings.enabled ? "Disable" : "Enable", () => enable(!zone.settings.enabled)],
    mayChange && ["Delete…", () => deleteZone(zone, go)],
  ]);
}

export function variantMenu(zone, { reload }) {
  const mayChange = mayWriteIn(zone, "zone");
  const exists = zone.exists !== false;
  return menuButton("Actions", [
    mayPaste(zone) && ["Paste records…", () => pasteRecords(zone, reload)],
    mayChange && ["Import zone file…", () => importFile(zone, reload)],
    ["Export whole view", () => exportZone(zone)],
    exists && ["Export differences", () => exportZone(zone, "stale", { differences: true })],
    ["Check zone", () => showZoneCheck(zone)],
    mayChange && exists && ["Delete variant…", () => deleteVariant(zone, reload)],
  ]);
}

async function exportZone(zone, consistency = "stale", options = {}) {
  const query = new URLSearchParams({ consistency, ...options });
  const response = await get(zoneRoute(fullName(zone), `/export?${query}`), { timeoutMs: 0 });
  const fileName = zoneFileName(fullName(zone) + (options.differences ? "-differences" : ""));
  download(await response.arrayBuffer(), fileName, "text/dns");
}

function undo(zone, { serial }) {
  return send("POST", zoneRoute(fullName(zone), "/undo"), { serial });
}

/** Return a function that deletes a zone or variant, unless it has changed since this call. */
async function prepareDeletion(zone) {
  const name = fullName(zone);
  let fingerprint = await fingerprintOf("records", name);
  return async () => {
    try {
      return await sendIf(fingerprint)("DELETE", zoneRoute(name));
    } catch (error) {
      if (error.code !== "changed_since") throw error;
      fingerprint = await fingerprintOf("records", name);
      throw conflictError("the zone has just been changed. To delete it anyway, confirm again");
    }
  };
}

async function deleteVariant(zone, reload) {
  const name = displayFullName(zone);
  const effect = h(
    "p",
    null,
    `The clients of the view ${zone.view} lose its records, and see the zone again.`,
  );
  const run = await prepareDeletion(zone);
  const outcome = await dialog(`Delete ${name}?`, effect, { action: "Delete variant", run, danger: true });
  if (!outcome) return;
  await reload();
  notify(`Deleted ${name}.`, { undo: () => restoreZone(zone, outcome, reload) });
}

async function restoreZone(zone, deletion, open) {
  const restored = await undo(zone, deletion);
  await open();
  notify(...withFindings(`Restored ${displayFullName(zone)}.`, restored));
}

/**
 * Return a button that restores a deleted zone, if the history contains the deletion. This is the fallback in
 * case the browser didn't save the export.
 */
export async function restoreButton(name, reload) {
  if (!mayWrite("zone", name)) return null;
  const { changes } = await json(zoneRoute(name, "/history?limit=1&consistency=stale")).catch(() => ({}));
  if (changes?.[0]?.kind !== "deleted") return null;
  if (!mayWrite("zone", "*")) {
    // Restoring a zone with a primary or secondaries needs more permissions. A dry run checks for that.
    const path = zoneRoute(name, "/undo").replace("/v1/", "/v1/dry-run/");
    const response = await send("POST", path, { serial: changes[0].serial }).catch((error) => error);
    if (response.status === 403) return note("Restoring this zone requires write permission for all zones.");
  }
  const work = () => restoreZone({ name }, changes[0], reload);
  return h("p", { class: "buttons" }, button("Restore zone", work));
}

async function importFile(zone, reload) {
  const file = input({ type: "file", required: true });
  const review = new ImportPreview((result) => {
    if (!result) return null;
    const { records, added, removed, lost } = result;
    const isLarge = 2 * records + added - removed > MAX_HISTORY_DIFF_RECORDS / (zone.signed ? 2 : 1);
    const copy = button("Export the zone first", () => exportZone(zone, "consistent"), { class: "plain" });
    return [
      result.answer.scope && callout("well", IMPORT_SCOPES[result.answer.scope]),
      3 * lost > records &&
        callout("warn", `This import removes ${formatCount(lost)} of ${pluralize(records, "record")}.`),
      isLarge &&
        callout(
          "warn",
          "This import is too large for a diff in the history.",
          "You can undo it for a week. ",
          copy,
        ),
    ];
  });
  const preview = async () => {
    await review.preview({
      zone: fullName(zone),
      part: "/import",
      query: {},
      body: await readZoneFile(file.files[0]),
      changesZone: true,
    });
  };
  file.addEventListener("change", () => {
    review.clear();
    if (file.files.length)
      preview().catch((error) => review.clear(callout("bad", toSentence(error.message))));
  });
  const run = async () => {
    if (!review.result) throw fieldError(file, "Choose a valid zone file and wait for the preview.");
    const { added, removed } = review.result;
    return { ...(await review.run()), changesRecords: added + removed > 0 };
  };
  const replaced = zone.view ? "everything in which the view differs" : "all records in the zone";
  const hint = `${FILE_FORMATS} The file replaces ${replaced}. You can review the diff first.`;
  const content = [field("Zone file", file, hint), review.element];
  const outcome = await dialog(`Import into ${stripDot(fullName(zone))}`, content, {
    action: "Import",
    run,
    wide: true,
  });
  if (!outcome) return;
  await reload();
  const undoAction = async () => {
    await undo(zone, outcome);
    await reload();
    notify("Undid the import.");
  };
  // Comments alone get no serial of their own, so they can't be undone by serial.
  notify(`Imported ${file.files[0].name}.`, { undo: outcome.changesRecords && undoAction });
}

/** Return true if the parent zone may have a DS record for this zone. */
function mayHaveDs({ signed, steps, keys, parent }) {
  const currentStep = steps.find(({ state }) => state === "now");
  if (currentStep?.stage === "leave" && currentStep.until_ms) return false;
  // In the `join` stage, the DS may have been added since the last check.
  const isEarly = currentStep?.stage === "settle" && keys.every((key) => key.since_ms);
  return signed && !parent && !isEarly;
}

async function deleteZone(zone, go) {
  const name = toUnicode(stripDot(zone.name));
  const confirmation = input();
  const sendDeletion = await prepareDeletion(zone);
  const signing = await json(zoneRoute(zone.name, "/dnssec"));
  const dryRunPath = zoneRoute(zone.name).replace("/v1/", "/v1/dry-run/");
  // The dry run reads every record, so it is skipped for a large zone. The deletion reports any error.
  const isSmall = zone.records <= MAX_HISTORY_DIFF_RECORDS;
  const dryRun = isSmall ? await send("DELETE", dryRunPath).catch(() => null) : null;
  const risk = "Until you remove it, the domain won’t resolve, even at another provider.";
  const content = [
    h("p", null, "The zone stops being served immediately. An export is downloaded first."),
    zone.variants &&
      callout("warn", `Its variants are deleted too, and aren’t in the export: ${zone.variants.join(", ")}.`),
    mayHaveDs(signing) &&
      callout("warn", wordedFor(zone, "Your registrar may still have a DS record for this zone."), risk),
    delegationEdits(dryRun),
    field(`Type ${name} to confirm`, confirmation),
  ];
  const run = async (dismissed) => {
    if (asciiName(confirmation.value) !== stripDot(zone.name))
      throw fieldError(confirmation, `The name doesn’t match ${name}.`);
    await exportZone(zone, "consistent");
    if (dismissed.aborted) throw new Error(`${name} was not deleted`);
    return sendDeletion();
  };
  const outcome = await dialog(`Delete ${zoneLabel(zone.name)}?`, content, {
    action: "Delete zone",
    run,
    danger: true,
  });
  if (!outcome) return;
  go("#/zones");
  const undoAction = () => restoreZone(zone, outcome, () => (location.hash = zonePage(zone.name)));
  const mayUndo = mayWrite("zone", "*") || !(zone.secondary || zone.settings.notify.length);
  notify(...withFindings(`Deleted ${name}.`, outcome, { undo: mayUndo && undoAction }));
}
