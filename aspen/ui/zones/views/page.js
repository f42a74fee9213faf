// The Views page, which lists, creates, changes and deletes views.

import { json, send } from "../../api.js";
import { button, notify } from "../../changes.js";
import { dialog } from "../../dialog.js";
import { breadcrumbs, emptyState, h, heading, loadingState, show, table } from "../../dom.js";
import { field, fieldError, input } from "../../form.js";
import { formatCount, stripDot, summaryOf, toSentence } from "../../format.js";
import { LOOKUP_PAGE } from "../../queries/lookup.js";
import { mayWrite } from "../../rights.js";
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

export async function mount(root, { signal }) {
  const mayChange = mayWrite("zone", "*");
  const list = h("div", null, loadingState());
  const create = mayChange && button("New view…", () => edit(), { class: "primary" });
  const lookUp = h("a", { class: "button", href: LOOKUP_PAGE }, "Look up a name");
  show(root, breadcrumbs(["Zones", "#/zones"]), heading("Views", PURPOSE, lookUp, create), list);

  async function load() {
    const { views } = await json("/v1/views", { signal });
    const advice = "Create one to give your own networks private addresses, without a copy of the zone.";
    show(list, views.length ? table("Views", COLUMNS, views.map(cells)) : emptyState("No views yet", advice));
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
      const viewName = view?.name ?? (await unusedName(name));
      // Send only what was edited, so that someone else's change to another list survives.
      const edited = lists.filter(([, control]) => control.value !== control.defaultValue);
      const body = Object.fromEntries(edited.map(([key, control]) => [key, splitList(control.value)]));
      return send("PATCH", viewRoute(viewName), body, { repeatable: true });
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

  async function unusedName(control) {
    const name = control.value.trim().toLowerCase();
    if (/^\.*$/.test(name)) throw fieldError(control, "Enter a name");
    const response = await json(viewRoute(name), { signal, allowedStatuses: [400, 404] });
    if (response.name) throw fieldError(control, "This name is already in use");
    if (response.error !== "not_found") throw fieldError(control, summaryOf(response));
    return name;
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
    const run = () => send("DELETE", viewRoute(view.name));
    const effect = h("p", null, "No zone has a variant for this view, so no answer changes.");
    const deleted = await dialog(title, effect, { action: "Delete view", danger: true, run, signal });
    if (!deleted) return;
    const undo = async () => {
      const { networks, keys, secondaries } = view;
      await send("PUT", viewRoute(view.name), { networks, keys, secondaries }, { repeatable: true });
      await finish(`Restored the view ${view.name}.`);
    };
    await finish(`Deleted the view ${view.name}.`, { undo });
  }

  await load();
}
