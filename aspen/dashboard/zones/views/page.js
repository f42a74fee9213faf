// The Views page, which lists, creates, changes and deletes views.

import { json } from "../../api.js";
import { button, notify } from "../../changes.js";
import { keepCurrent } from "../../current.js";
import { dialog } from "../../dialog.js";
import { breadcrumbs, emptyState, h, heading, loadingState, redraw, show, table } from "../../dom.js";
import { field, fieldError, input } from "../../form.js";
import { formatCount, stripDot, toSentence } from "../../format.js";
import { LOOKUP_PAGE } from "../../queries/lookup.js";
import { mayWrite } from "../../rights.js";
import { save } from "../../save.js";
import { splitList, zonePage } from "../hosts.js";
import { toUnicode } from "../records/names.js";
import { fullName } from "./names.js";

const MAX_LISTED = 8;
const COLUMNS = [
  ["View", "strong"],
  ["Clients", "wrap"],
  ["Variants", "wrap"],
  ["Private zones", "wrap"],
  ["Actions", "act"],
];
const PURPOSE = "A view gives some clients other answers. To edit them, open a zone and choose the view.";
/** The label and hint of each list in a view. */
const LISTS = {
  networks: ["Networks", "Queries from these networks get the view. !10.9.0.0/16 excludes a network."],
  keys: ["TSIG keys", "Queries, transfers and updates that are signed with one of these keys get the view."],
  secondaries: ["Secondaries", "Transfers and updates from these addresses get the view."],
};

const viewRoute = (name) => `/v1/views/${encodeURIComponent(name)}`;
const enteredList = (view, list) => (list === "keys" ? view.keys.map(stripDot) : view[list]);
const listsOf = (view) => Object.fromEntries(Object.keys(LISTS).map((list) => [list, enteredList(view, list)]));

/** Change the lists of a view from `seen` to `edited`. See `save`. */
function saveView(name, seen, edited) {
  const read = async () => {
    const view = await json(viewRoute(name), { allowedStatuses: [404] });
    return view.name ? listsOf(view) : null;
  };
  const labels = Object.fromEntries(Object.entries(LISTS).map(([list, [label]]) => [list, label]));
  return save({ kind: "view", name, read, labels }, seen, edited, (send, changes) =>
    edited ? send("PATCH", viewRoute(name), changes, { repeatable: true }) : send("DELETE", viewRoute(name)),
  );
}

/** Join the first items with commas, and say how many more there are. */
function shortList(items) {
  const listed = items.slice(0, MAX_LISTED).map((item, index) => [index > 0 && ", ", item]);
  return [listed, items.length > MAX_LISTED && ` and ${formatCount(items.length - MAX_LISTED)} more`];
}

function clientLines(view) {
  const lines = Object.entries(LISTS)
    .filter(([list]) => view[list].length)
    .map(([list, [label]]) => h("p", null, `${label}: `, shortList(enteredList(view, list))));
  return lines.length ? lines : h("span", { class: "quiet" }, "no clients");
}

function variantLinks({ name: view, zones }) {
  const link = (name) => h("a", { href: zonePage(fullName({ name, view })) }, toUnicode(stripDot(name)));
  return zones.length
    ? h("p", null, shortList(zones.map(link)))
    : h("span", { class: "quiet" }, "no variants");
}

function privateZoneLinks({ private_zones: zones }) {
  const link = (name) => h("a", { href: zonePage(name) }, toUnicode(stripDot(name)));
  return zones.length ? h("p", null, shortList(zones.map(link))) : h("span", { class: "quiet" }, "none");
}

export function mount(root, { signal }) {
  const mayChange = mayWrite("zone", "*");
  const list = h("div", null, loadingState());
  const create = mayChange && button("New view…", () => edit(), { class: "primary" });
  const lookUp = h("a", { class: "button", href: LOOKUP_PAGE }, "Look up a name");
  show(root, breadcrumbs(["Zones", "#/zones"]), heading("Views", PURPOSE, lookUp, create), list);

  const read = () => json("/v1/views", { signal });
  const load = keepCurrent(list, { what: "the views", read, draw, signal });

  function draw({ views }) {
    const advice = "Create one to give your own networks private addresses, without a copy of the zone.";
    redraw(list, views, () =>
      views.length ? table("Views", COLUMNS, views.map(cells)) : emptyState("No views yet", advice),
    );
  }

  function cells(view) {
    const action = (verb, work) =>
      button(`${verb}…`, () => work(view), { class: "small", "aria-label": `${verb} ${view.name}` });
    const actions = mayChange && [action("Edit", edit), " ", action("Delete", remove)];
    return [view.name, clientLines(view), variantLinks(view), privateZoneLinks(view), actions];
  }

  async function finish(text, options) {
    await load();
    create.focus();
    notify(text, options);
  }

  /** Change a view, or create one if `view` is omitted. */
  async function edit(view) {
    const name = input({ placeholder: "internal" });
    const lists = Object.keys(LISTS).map((key) => {
      const properties = { class: "mono", rows: key === "networks" ? 3 : 1, spellcheck: "false" };
      return [key, h("textarea", properties, view ? enteredList(view, key).join("\n") : "")];
    });
    const run = async () => {
      const edited = Object.fromEntries(lists.map(([key, control]) => [key, splitList(control.value)]));
      if (view) return saveView(view.name, listsOf(view), edited);
      const newName = name.value.trim().toLowerCase();
      if (/^\.*$/.test(newName)) throw fieldError(name, "Enter a name");
      return saveView(newName, null, edited).catch((error) => {
        throw error.code === "exists" ? fieldError(name, error.message) : error;
      });
    };
    const content = [
      !view && field("Name", name, "Letters, digits, hyphens and underscores."),
      lists.map(([key, control]) => field(LISTS[key][0], control, LISTS[key][1])),
    ];
    const title = view ? `Edit the view ${view.name}` : "New view";
    const saved = await dialog(title, content, { action: view ? "Save" : "Create", run, signal });
    if (!saved) return;
    const sentences = [`Saved the view ${saved.name}.`, ...saved.warnings.map(toSentence)];
    await finish(sentences.join(" "), { kind: saved.warnings.length ? "warn" : "well" });
  }

  async function remove(view) {
    const title = `Delete the view ${view.name}?`;
    if (view.zones.length) {
      const advice = "First open each of its variants, and choose “Delete variant” in the Actions menu:";
      return dialog(title, [h("p", null, advice), variantLinks(view)], { signal });
    }
    if (view.private_zones.length) {
      const advice = "First delete these zones, or change their views in the Settings tab:";
      return dialog(title, [h("p", null, advice), privateZoneLinks(view)], { signal });
    }
    const seen = listsOf(view);
    const run = () => saveView(view.name, seen, null);
    const effect = h("p", null, "No zone has a variant for this view, so no answer changes.");
    const deleted = await dialog(title, effect, { action: "Delete view", danger: true, run, signal });
    if (!deleted) return;
    const undo = async () => {
      await saveView(view.name, null, seen);
      await finish(`Restored the view ${view.name}.`);
    };
    await finish(`Deleted the view ${view.name}.`, { undo });
  }
}
