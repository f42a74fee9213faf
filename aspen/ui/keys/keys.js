// The key-value store: folders made of keys' prefixes, the key that is open, and every change as it happens.

import { json, watch } from "../api.js";
import { button } from "../changes.js";
import { dialog } from "../dialog.js";
import { aside, badge, crumbs, empty, failed, h, heading, loading, note } from "../dom.js";
import { redraw, roving, show, table } from "../dom.js";
import { field, input, mistake } from "../form.js";
import { count, keyOf, keyQuery, keyText, keyTyped } from "../format.js";
import { mayRead, mayWrite, readable } from "../rights.js";
import { Feed } from "./feed.js";
import { drafts, folderOf, keep, link, read } from "./store.js";
import { Value } from "./value.js";

export const title = "Key-value";

const [ROWS, REQUESTS] = [200, 25]; // of one listing, at most
const KEY_BYTES = 500;
const SHOWN = 40; // changes
const [SOON_MS, CALM_MS] = [120, 1_500]; // until the list is read again: after one change, and amid many
const LISTING = [
  ["Key", "mono"],
  ["Revision", "number"],
];
const CHANGES = [["Key", "mono"], ["Change"], ["Revision", "number"]];

/** The first key behind all that begin with `prefix`; null if there is none. */
function behind(prefix) {
  const whole = prefix.replace(/\u00ff+$/, "");
  return whole ? whole.slice(0, -1) + String.fromCharCode(whole.charCodeAt(whole.length - 1) + 1) : null;
}

/** About `most` folders and keys directly under a prefix. What lies in a folder is skipped, not read. */
export async function list(prefix, separator, most, signal) {
  const [found, end] = [new Map(), behind(prefix)];
  let [start, revision] = [prefix];
  for (let asked = 0; start !== null && found.size < most && asked < (REQUESTS * most) / ROWS; asked++) {
    const range = `start=${keyQuery(start)}${end === null ? "" : `&end=${keyQuery(end)}`}`;
    const page = await json(`/v1/kv?${range}&limit=${ROWS}&keys_only=true&consistency=stale`, { signal });
    revision ??= page.revision;
    for (const entry of page.entries) {
      const key = atob(entry.key);
      const folder = separator && key.slice(0, key.indexOf(separator, prefix.length) + 1);
      found.set(folder || key, folder ? { key: folder, isFolder: true } : { ...entry, key });
    }
    const last = [...found.values()].at(-1);
    start = !page.more ? null : last.isFolder ? behind(last.key) : `${last.key}\0`;
  }
  return { items: [...found.values()], revision, more: start !== null };
}

/** Asks for a name; the editor does the rest. */
async function create(prefix, go) {
  const writable = readable("key").filter((each) => mayWrite("key", each));
  const name = input({ class: "mono", value: keyText(mayWrite("key", prefix) ? prefix : writable[0]) });
  const run = async () => {
    const key = keyTyped(name.value);
    if (!key || key.length > KEY_BYTES) throw mistake(name, `A name has 1 to ${KEY_BYTES} bytes`);
    if (/^(_system:|\.\.?$)/.test(key)) throw mistake(name, "This name is reserved");
    if (!mayWrite("key", key))
      throw mistake(name, `Your keys begin with ${writable.map(keyText).join(" or ")}`);
    if (await read(key)) throw mistake(name, "There is a key of this name already");
    return key;
  };
  const content = field("Name", name, "A / in it makes a folder, as in shop/settings.");
  const asking = dialog("New key", content, { action: "Enter its value", run });
  name.setSelectionRange(name.value.length, name.value.length);
  const key = await asking;
  if (key && !drafts.has(key)) keep(key, { was: null, value: "" });
  if (key) go(link(folderOf(key), key));
}

function filter(prefix, separator, go) {
  const typed = input({ id: "key-prefix", class: "mono", value: keyText(prefix) });
  const option = (value) => h("option", { value, selected: value === separator }, value || "none");
  const onchange = () => go(link(prefix, null, by.value));
  const by = h("select", { id: "key-by", onchange }, ["/", ":", ".", ""].map(option));
  const onsubmit = (event) => (event.preventDefault(), go(link(keyTyped(typed.value), null, by.value)));
  const labelled = (text, control) => h("span", null, h("label", { for: control.id }, text), " ", control);
  const parts = [labelled("Begins with", typed), h("button", null, "Show"), labelled("Folders by", by)];
  return h("form", { class: "filter", onsubmit }, parts);
}

function way(prefix, separator) {
  const places = [["All keys", link("", null, separator)]];
  for (let at = 0, end; at < prefix.length; at = end) {
    end = (separator && prefix.indexOf(separator, at) + 1) || prefix.length;
    places.push([keyText(prefix.slice(at, end)), link(prefix.slice(0, end), null, separator)]);
  }
  return prefix !== "" && crumbs(...places);
}

export async function mount(root, { signal, go, rest, query, escaped }) {
  const [prefix, separator] = [keyOf(rest), query.get("by") ?? "/"];
  const [listing, unsaved] = [h("div", { class: "listing" }, loading()), h("div")];
  const value = new Value(signal, draw);
  const changeCells = ({ key, type, mod_revision }) => [
    h("a", { href: link(prefix, atob(key), separator) }, keyText(atob(key))),
    type === "put" ? badge("well", "written") : badge("off", "deleted"),
    count(mod_revision),
  ];
  const feed = new Feed("Changes", CHANGES, SHOWN, changeCells, note("They appear here as they happen."));
  const mayCreate = readable("key").some((each) => mayWrite("key", each));
  const add = mayCreate && button("New key…", () => create(prefix, go), { "data-shortcut": "n" });
  const state = mayCreate ? "Settings and state that programs share." : "You may read keys, but write none.";
  const halves = h("div", { class: "halves" }, listing, value.element);
  const changes = mayRead("key", prefix) && feed.element;
  const above = [heading(title, state, add), unsaved, filter(prefix, separator, go), way(prefix, separator)];
  show(root, above, halves, value.below, changes);
  const refresh = roving(listing, "a");
  let [page, most, timer, settledAt, isStale] = [null, ROWS, null, 0, false];

  async function load() {
    try {
      // Above its prefixes, a limited token sees those as folders.
      const own = [...new Set(readable("key"))].filter((key) => key.startsWith(prefix)).sort();
      page = changes
        ? await list(prefix, separator, most, signal)
        : { items: own.map((key) => ({ key, isFolder: true })) };
      draw();
    } catch (error) {
      const again = () => go(location.hash);
      if (!page) show(listing, failed("The keys can’t be read", error, again));
    }
  }

  function draw() {
    const others = [...drafts.keys()].filter((key) => key !== value.key);
    const links = others.map((key) => [" ", h("a", { href: link(folderOf(key), key) }, keyText(key))]);
    const outlook = others.length > 0 && h("p", { class: "outlook" }, badge("warn", "Not saved yet:"), links);
    redraw(unsaved, others, () => outlook);
    if (!page) return;
    redraw(listing, [page.items, page.more, value.key], () => {
      if (!changes && !page.items.length) return empty("You may not read keys that begin like this");
      if (!page.items.length) return empty(prefix ? "No key begins like this" : "There are no keys yet");
      const more = button("More keys", () => ((most += ROWS), load()), { "data-key": "" });
      return [table("Keys", LISTING, page.items.map(item)), page.more && h("p", { class: "buttons" }, more)];
    });
    refresh();
  }

  function item({ key, isFolder, mod_revision, lease }) {
    const href = isFolder ? link(key, null, separator) : link(prefix, key, separator);
    const onclick = (event) => {
      if (isFolder || event.ctrlKey || event.metaKey || event.shiftKey) return;
      event.preventDefault();
      history.replaceState(null, "", href);
      value.choose(key);
    };
    const isOpen = key === value.key;
    const name = keyText(key.slice(prefix.length) || key);
    const properties = {
      href,
      onclick,
      "data-key": href,
      "aria-current": isOpen && "true",
      tabindex: isOpen && "0",
    };
    const kind = isFolder ? aside("folder") : lease > 0 && aside("has a lease");
    return [[h("a", properties, name), kind], !isFolder && count(mod_revision)];
  }

  /** One listing for a burst of changes, and not the next one at once. */
  function changed(news) {
    feed.add(news);
    isStale ||= news.some((change) => atob(change.key) === value.key);
    timer ??= setTimeout(settle, Math.max(SOON_MS, settledAt + CALM_MS - Date.now()));
  }

  function settle() {
    if (isStale) value.follow();
    [isStale, timer, settledAt] = [false, null, Date.now()];
    load();
  }

  await load();
  // As it stands there: its octets need not be UTF-8, which URLSearchParams would make of them.
  const chosen = /(?:^|&)key=([^&]+)/.exec(escaped)?.[1];
  if (chosen && !signal.aborted) value.choose(keyOf(chosen));
  if (!changes || !page) return;
  watch(`/v1/watch?prefix=${keyQuery(prefix)}&keys_only=true`, {
    signal,
    since: page.revision + 1,
    on: ({ name, data }) => name === "changes" && changed(data.changes),
    state: (now, error) => (feed.stands(now, error), error?.code === "compacted" && load()),
  });
}
