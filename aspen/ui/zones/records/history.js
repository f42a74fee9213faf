// The tab "History": who saved what, and when.

import { button, difference } from "../../changes.js";
import { empty, failed, h, loading, note, redraw, show } from "../../dom.js";
import { count, counted, sentence } from "../../format.js";
import { when } from "../wording.js";
import { limitation } from "./records.js";
import { completed, linesOf, prepareUndo, readHistory, whoIs } from "./undo.js";

const PAGE = 30;
const LINES = 4; // of a save, until more are asked for
const WAYS = {
  powerdns: "through the PowerDNS API",
  dyndns: "by DynDNS",
  update: "by a DNS update",
  transfer: "from the server that the zone follows",
  python: "from Python",
};

function summary({ kind, records, removed, added, complete }) {
  const whole = { created: "Zone created", deleted: "Zone deleted", restored: "Zone brought back" }[kind];
  if (whole) return `${whole}, with ${counted(records, "record")}`;
  if (!complete) return `Many records ${kind}; the zone then had ${count(records)}`;
  const names = Map.groupBy(linesOf({ removed, added }, { name: "" }), ([, name]) => name).values();
  const sums = { changed: 0, added: 0, removed: 0 };
  for (const lines of names) {
    const gone = lines.filter(([sign]) => sign === "-").length;
    const changed = Math.min(gone, lines.length - gone);
    sums.changed += changed;
    sums.added += lines.length - gone - changed;
    sums.removed += gone - changed;
  }
  const parts = Object.entries(sums).filter(([, many]) => many);
  const text = parts
    .map(([what, many], at) => `${at ? count(many) : counted(many, "record")} ${what}`)
    .join(", ");
  return (kind === "imported" ? "Imported: " : "") + (text || "The zone got new signatures or a new serial");
}

export function mountHistory(root, draft) {
  const list = h("div", null, loading());
  const lead = limitation(draft) || "Undo only prepares changes: you see them before you save them.";
  show(root, h("p", { class: "lead quiet" }, `Newest first. ${lead}`), list);
  const opened = new Map(); // number → the entry, with all its records
  let [entries, more, serial] = [null, false, null];

  const item = (listed) => {
    const { number, at_ms, by, way, kind } = listed;
    const [entry, isEdit] = [opened.get(number) ?? listed, kind === "changed" || kind === "imported"];
    const lines = linesOf(entry, draft.zone);
    const open = async () => (opened.set(number, await completed(draft, entry)), draw());
    const isCut = !opened.has(number) && (lines.length > LINES || (!entry.complete && isEdit));
    const changes = difference(isCut ? lines.slice(0, LINES - 1) : lines, `Save ${number}`);
    if (opened.has(number)) changes.dataset.key = `all ${number}`; // it takes the focus from "Show more"
    const rest = entry.complete ? `Show ${count(lines.length - LINES + 1)} more` : "Show more";
    const isPicked = draft.undoing?.number === number;
    const sets = [...entry.removed, ...entry.added];
    const may = entry.complete ? sets.some((set) => draft.mayChange(set)) : !limitation(draft);
    const isOfThisZone = !entries.some((each) => each.kind === "created" && each.number > number);
    const undo = button("Undo", () => prepareUndo(draft, (each) => each.number === number), {
      class: "small",
      "aria-label": `Undo the save of ${when(at_ms)}`,
      "data-key": `undo ${number}`,
    });
    const author = h("span", { class: "quiet" }, [whoIs(by), WAYS[way]].filter(Boolean).join(", "));
    return h(
      "li",
      { class: isPicked && "picked" },
      h("p", null, h("strong", null, sentence(when(at_ms)).slice(0, -1)), author),
      isPicked ? h("strong", null, "undo below") : may && isOfThisZone && isEdit && undo,
      h(
        "div",
        null,
        h("p", { class: "quiet" }, summary(entry)),
        lines.length > 0 && changes,
        isCut && button(rest, open, { class: "plain", "data-key": `all ${number}` }),
        isEdit && !isCut && !entry.complete && note("Not all records of this save can be shown."),
      ),
    );
  };
  const draw = () => {
    const earlier = more && button("Show earlier saves", () => read(true), { "data-key": "earlier" });
    const state = [entries.map(({ number }) => number), opened.size, draft.undoing?.number];
    const nothing = empty("No saves in the last 90 days");
    redraw(list, state, () => [
      entries.length ? h("ol", { class: "saves" }, entries.map(item)) : nothing,
      h("p", { class: "buttons" }, earlier),
    ]);
  };
  const read = async (earlier) => {
    const page = await readHistory(draft, { limit: PAGE, ...(earlier && { before: entries.at(-1).number }) });
    // What was read before stays, if there is no gap between it and the new page.
    const joins = earlier || entries?.some(({ number }) => number === page.changes.at(-1)?.number);
    const all = new Map([...(joins ? entries : []), ...page.changes].map((each) => [each.number, each]));
    entries = [...all.values()].sort((one, other) => other.number - one.number);
    if (earlier || !joins) more = page.more;
    draw();
  };
  const refresh = () => {
    serial = draft.serial;
    read().catch((error) => entries || show(list, failed("The history can’t be read", error, refresh)));
  };
  draft.addEventListener("change", () => (draft.serial === serial ? entries && draw() : refresh()));
  refresh();
}
