// Exports, copies and deletes all keys with a prefix. Each action shows a preview first, and then acts on the
// keys as of that preview's revision.

import { get, json, send } from "../api.js";
import { diffList, notify } from "../changes.js";
import { dialog, menuButton } from "../dialog.js";
import { download, h, note } from "../dom.js";
import { field, fieldError, input, labelledCheck } from "../form.js";
import { formatCount, formatSize, keyFromText, keyQuery, keyText, pluralize } from "../format.js";
import { mayWrite, readableResources } from "../rights.js";
import { keyLink } from "./store.js";

const PREVIEW_TIMEOUT_MS = 60_000;
const EXPORT_TIMEOUT_MS = 600_000;

const folderName = (prefix) => (prefix ? keyText(prefix) : "all keys");

/** Create the menu with the actions on a folder. */
export function folderMenu(prefix, separator, { signal, go }) {
  const mayCopy = readableResources("key").some((candidate) => mayWrite("key", candidate));
  const open = (folder) => go(keyLink(folder, null, separator));
  return menuButton("Folder", [
    ["Export…", () => exportFolder(prefix, signal)],
    mayCopy && ["Copy…", () => copyFolder(prefix, separator, signal, open)],
    prefix && mayWrite("key", prefix) && ["Delete…", () => deleteFolder(prefix, signal)],
  ]);
}

/** Fetch the preview of a folder or, if `to` is given, of copying it there. An empty folder is an error. */
async function loadPreview(prefix, signal, to) {
  const destination = to === undefined ? "" : `&to=${keyQuery(to)}`;
  const path = `/v1/folders/preview?prefix=${keyQuery(prefix)}${destination}`;
  const preview = await json(path, { signal, timeoutMs: PREVIEW_TIMEOUT_MS });
  if (!preview.keys) throw new Error(prefix ? `No keys start with ${keyText(prefix)}` : "There are no keys");
  return preview;
}

function describeSize({ keys, size, complete }) {
  return `${complete ? "" : "More than "}${pluralize(keys, "key")}, ${formatSize(size)}.`;
}

/** List the first keys. `line(item, key)` returns a key's line for `diffList`. */
function keyList({ keys, first_keys: firstKeys, complete }, line) {
  const unlisted = keys - firstKeys.length;
  const more = unlisted > 0 ? [[" ", `and ${complete ? "" : "over "}${formatCount(unlisted)} more`]] : [];
  return diffList([...firstKeys.map((item) => line(item, atob(item.key))), ...more], "Keys");
}

/** Send a copy or deletion, which may take several requests. Returns the numbers of changed and skipped keys. */
async function runSteps(path, request) {
  const totals = { changed: 0, skipped: 0 };
  let after = null;
  do {
    const step = await send("POST", path, { ...request, after }).catch((error) => {
      if (totals.changed)
        error.message += ` (${pluralize(totals.changed, "key was", "keys were")} done before)`;
      throw error;
    });
    totals.changed += step.changed;
    totals.skipped += step.skipped;
    after = step.next_after;
  } while (after !== null);
  return totals;
}

async function exportFolder(prefix, signal) {
  const preview = await loadPreview(prefix, signal);
  const content = [
    h("p", null, describeSize(preview)),
    keyList(preview, (_, key) => [" ", keyText(key)]),
    note("The file has one key per line. Load it with ", h("code", null, "aspen kv import FILE"), "."),
  ];
  const run = async (dismissed) => {
    const path = `/v1/folders/export?prefix=${keyQuery(prefix)}&revision=${preview.revision}`;
    const response = await get(path, { signal: dismissed, timeoutMs: EXPORT_TIMEOUT_MS });
    const name =
      keyText(prefix)
        .match(/[\p{L}\p{N}]+/gu)
        ?.join("-") ?? "keys";
    download(await response.blob(), `${name}.jsonl`, "application/jsonl");
  };
  await dialog(`Export ${folderName(prefix)}`, content, { action: "Download", run, signal });
}

/** Prompt for the destination of a copy. Resolves to `{to, overwrite, preview}`, or to null if dismissed. */
function askForDestination(prefix, separator, signal) {
  const destination = input({ class: "mono", value: keyText(prefix) });
  const overwrite = h("input", { type: "checkbox" });
  const run = async (dismissed) => {
    let to = keyFromText(destination.value);
    if (to && prefix.endsWith(separator) && !to.endsWith(separator)) to += separator;
    const preview = await loadPreview(prefix, dismissed, to).catch((error) => {
      throw fieldError(destination, error.message);
    });
    return { to, overwrite: overwrite.checked, preview };
  };
  const content = [
    field("Destination", destination, "The folder that receives the copies. It doesn’t have to exist."),
    labelledCheck("Overwrite keys that already exist there", overwrite),
  ];
  return dialog(`Copy ${folderName(prefix)}`, content, { action: "Preview", run, signal });
}

async function copyFolder(prefix, separator, signal, open) {
  const answer = await askForDestination(prefix, separator, signal);
  if (!answer) return;
  const { to, overwrite, preview } = answer;
  const { conflicts, leased, revision } = preview;
  const line = ({ has_conflict: exists }, key) => {
    const name = keyText(to + key.slice(prefix.length));
    if (!exists) return ["+", name];
    return overwrite ? ["+", `${name} (overwritten)`] : [" ", `${name} (exists, skipped)`];
  };
  const outcome = overwrite ? "overwritten" : "skipped";
  const content = [
    h("p", null, describeSize(preview)),
    conflicts > 0 && h("p", null, `${pluralize(conflicts, "existing key")} will be ${outcome}.`),
    keyList(preview, line),
    overwrite && note("Keys that are written after this preview are skipped."),
    leased > 0 && note(`${pluralize(leased, "key has", "keys have")} a lease, which the copy will share.`),
  ];
  const request = { prefix: btoa(prefix), to: btoa(to), overwrite, revision };
  const title = `Copy ${folderName(prefix)} to ${to ? keyText(to) : "the top level"}`;
  const run = () => runSteps("/v1/folders/copy", request);
  const result = await dialog(title, content, {
    action: "Copy",
    run,
    danger: overwrite && conflicts > 0,
    signal,
  });
  if (!result) return;
  const skipped = result.skipped ? ` Skipped ${formatCount(result.skipped)}.` : "";
  notify(`Copied ${pluralize(result.changed, "key")}.${skipped}`);
  open(to);
}

async function deleteFolder(prefix, signal) {
  const preview = await loadPreview(prefix, signal);
  const content = [
    h("p", null, `${describeSize(preview)} This can’t be undone.`),
    keyList(preview, (_, key) => ["-", keyText(key)]),
    note("Keys that are written after this preview are kept."),
  ];
  const run = () => runSteps("/v1/folders/delete", { prefix: btoa(prefix), revision: preview.revision });
  const action = preview.complete ? `Delete ${pluralize(preview.keys, "key")}` : "Delete all";
  const result = await dialog(`Delete ${folderName(prefix)}`, content, { action, run, danger: true, signal });
  if (!result) return;
  const kept = result.skipped ? ` Kept ${formatCount(result.skipped)} that changed after the preview.` : "";
  notify(`Deleted ${pluralize(result.changed, "key")}.${kept}`, { kind: kept ? "warn" : "well" });
}
