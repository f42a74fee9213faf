// The History tab, which lists a zone's changes with their authors.

import { button, diffList } from "../../changes.js";
import { keepCurrent } from "../../current.js";
import { emptyState, h, loadingState, note, redraw, show } from "../../dom.js";
import { formatCount, pluralize, toSentence } from "../../format.js";
import { formatRelativeTime } from "../wording.js";
import { editRestriction } from "./records.js";
import { authorName, entryDiff, isAnnotation, loadFullEntry, prepareUndo, readHistory } from "./undo.js";

const PAGE_SIZE = 30;
const POLL_INTERVAL_MS = 30_000; // A change of the records normally causes a reload first.
const PREVIEW_LINES = 4; // Diff lines shown before an entry is expanded.
const SOURCE_LABELS = {
  powerdns: "via the PowerDNS API",
  dyndns: "via DynDNS",
  update: "via dynamic update",
  transfer: "via zone transfer",
  python: "via the Python API",
  delegation: "to maintain a delegation",
};

function summary({ kind, records, removed, added, complete }, { view }) {
  // A variant's history lists what it stores, in which hiding a record is an addition.
  const noun = view ? "difference" : "record";
  if (["created", "deleted", "restored"].includes(kind))
    return `${view ? "Variant" : "Zone"} ${kind} with ${pluralize(records, noun)}`;
  if (!complete) return `Many records ${kind} (${formatCount(records)} in the zone afterwards)`;
  const withoutComments = (sets) => sets.map((set) => ({ ...set, comments: [] }));
  const diff = entryDiff({ removed: withoutComments(removed), added: withoutComments(added) }, { name: "" });
  const names = Map.groupBy(diff, ([, name]) => name).values();
  const sums = { changed: 0, added: 0, removed: 0 };
  for (const lines of names) {
    const removedCount = lines.filter(([sign]) => sign === "-").length;
    const changed = Math.min(removedCount, lines.length - removedCount);
    sums.changed += changed;
    sums.added += lines.length - removedCount - changed;
    sums.removed += removedCount - changed;
  }
  const parts = Object.entries(sums).filter(([, total]) => total);
  const text = parts
    .map(([verb, total], index) => `${index ? formatCount(total) : pluralize(total, noun)} ${verb}`)
    .join(", ");
  const other = [...removed, ...added].some(isAnnotation)
    ? "Comments changed"
    : "Only signatures or the serial changed";
  return (kind === "imported" ? "Imported: " : "") + (text || other);
}

export function mountHistory(root, draft) {
  const list = h("div", null, loadingState());
  const { view } = draft.zone;
  const purpose = view
    ? "These changes apply only to the view. The zone has its own history."
    : "Undo stages the reverse change for you to review and save.";
  const lead = editRestriction(draft) || purpose;
  show(root, h("p", { class: "lead quiet" }, `Newest first. ${lead}`), list);
  const expanded = new Map(); // Complete entries by number.
  let entries = null;
  let more = false;
  let version = null;
  const loadedVersion = () => `${draft.serial} ${draft.annotationRevision}`;

  const item = (listed) => {
    const { number, at_ms, by, source, kind } = listed;
    const entry = expanded.get(number) ?? listed;
    const isEdit = kind === "changed" || kind === "imported";
    const lines = entryDiff(entry, draft.zone);
    const open = async () => {
      expanded.set(number, await loadFullEntry(draft, entry));
      draw();
    };
    const isTruncated =
      !expanded.has(number) && (lines.length > PREVIEW_LINES || (!entry.complete && isEdit));
    const changes = diffList(isTruncated ? lines.slice(0, PREVIEW_LINES - 1) : lines, `Change ${number}`);
    // The diff takes over the focus from "Show more".
    if (expanded.has(number)) changes.dataset.key = `all ${number}`;
    const moreLabel = entry.complete
      ? `Show ${formatCount(lines.length - PREVIEW_LINES + 1)} more`
      : "Show more";
    const isBeingUndone = draft.pendingUndo?.number === number;
    const sets = [...entry.removed, ...entry.added];
    const mayEdit = entry.complete ? sets.some((set) => draft.mayChange(set)) : !editRestriction(draft);
    const mayUndo = mayEdit && source !== "delegation";
    const isSinceCreation = !entries.some((other) => other.kind === "created" && other.number > number);
    const undo = button("Undo", () => prepareUndo(draft, (other) => other.number === number), {
      class: "small",
      "aria-label": `Undo the change made ${formatRelativeTime(at_ms)}`,
      "data-key": `undo ${number}`,
    });
    const author = h(
      "span",
      { class: "quiet" },
      [authorName(by), SOURCE_LABELS[source]].filter(Boolean).join(", "),
    );
    return h(
      "li",
      { class: isBeingUndone && "picked" },
      h("p", null, h("strong", null, toSentence(formatRelativeTime(at_ms)).slice(0, -1)), author),
      isBeingUndone ? h("strong", null, "undoing") : mayUndo && isSinceCreation && (isEdit || view) && undo,
      h(
        "div",
        null,
        h("p", { class: "quiet" }, summary(entry, draft.zone)),
        lines.length > 0 && changes,
        isTruncated && button(moreLabel, open, { class: "plain", "data-key": `all ${number}` }),
        isEdit && !isTruncated && !entry.complete && note("Some records of this change can’t be shown."),
      ),
    );
  };
  const draw = () => {
    const earlier = more && button("Show older changes", showOlder, { "data-key": "earlier" });
    const state = [entries.map(({ number }) => number), expanded.size, draft.pendingUndo?.number];
    const placeholder = emptyState("No changes in the last 90 days");
    redraw(list, state, () => [
      entries.length ? h("ol", { class: "saves" }, entries.map(item)) : placeholder,
      h("p", { class: "buttons" }, earlier),
    ]);
  };
  const read = (query) => readHistory(draft, { limit: PAGE_SIZE, delegations: true, ...query });
  const addPage = (page, isOlder) => {
    // Keep the entries already loaded if they are contiguous with the new page.
    const isContiguous = isOlder || entries?.some(({ number }) => number === page.changes.at(-1)?.number);
    const all = new Map(
      [...(isContiguous ? entries : []), ...page.changes].map((other) => [other.number, other]),
    );
    entries = [...all.values()].sort((a, b) => b.number - a.number);
    if (isOlder || !isContiguous) more = page.more;
    draw();
  };
  const showOlder = async () => addPage(await read({ before: entries.at(-1).number }), true);
  const readNewest = () => {
    version = loadedVersion();
    return read();
  };
  const refresh = keepCurrent(list, {
    what: "the history",
    read: readNewest,
    draw: addPage,
    signal: draft.signal,
    intervalMs: POLL_INTERVAL_MS,
  });
  draft.addEventListener("change", () => (loadedVersion() === version ? entries && draw() : refresh()));
}
