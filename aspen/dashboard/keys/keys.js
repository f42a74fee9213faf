// The Key-value page: a key browser that shows prefixes as folders, the selected value, and a change feed.

import { json, watch } from "../api.js";
import { button } from "../changes.js";
import { keepCurrent } from "../current.js";
import { dialog } from "../dialog.js";
import { aside, badge, breadcrumbs, emptyState, h, heading, loadingState, note } from "../dom.js";
import { redraw, rovingFocus, show, table } from "../dom.js";
import { field, fieldError, input } from "../form.js";
import { formatCount, keyFromText, keyFromUrl, keyQuery, keyText } from "../format.js";
import { mayRead, mayWrite, readableResources } from "../rights.js";
import { Feed } from "./feed.js";
import { folderMenu } from "./folder.js";
import { drafts, folderOf, keyLink, readKey, setDraft } from "./store.js";
import { ValuePanel } from "./value.js";

export const title = "Key-value";

const PAGE_ROWS = 200;
const MAX_REQUESTS_PER_PAGE = 25;
const MAX_KEY_BYTES = 500;
const FEED_ROWS = 40;
// After a change, the list is reloaded with a short delay, but at most once per interval.
const RELOAD_DELAY_MS = 120;
const RELOAD_INTERVAL_MS = 1_500;
const POLL_INTERVAL_MS = 30_000; // The stream of changes normally causes a reload first.
const KEY_COLUMNS = [
  ["Key", "mono"],
  ["Revision", "number"],
];
const CHANGE_COLUMNS = [["Key", "mono"], ["Change"], ["Revision", "number"]];

/** Return the smallest key greater than all keys with this prefix, or null if there is none. */
function prefixEnd(prefix) {
  const trimmed = prefix.replace(/\u00ff+$/, "");
  return trimmed
    ? trimmed.slice(0, -1) + String.fromCharCode(trimmed.charCodeAt(trimmed.length - 1) + 1)
    : null;
}

/** List about `limit` folders and keys directly under a prefix, skipping the contents of the folders. */
export async function listKeys(prefix, separator, limit, signal) {
  const items = new Map();
  const end = prefixEnd(prefix);
  let start = prefix;
  let revision;
  for (
    let requests = 0;
    start !== null && items.size < limit && requests < (MAX_REQUESTS_PER_PAGE * limit) / PAGE_ROWS;
    requests++
  ) {
    const range = `start=${keyQuery(start)}${end === null ? "" : `&end=${keyQuery(end)}`}`;
    const page = await json(`/v1/kv?${range}&limit=${PAGE_ROWS}&keys_only=true&consistency=stale`, {
      signal,
    });
    revision ??= page.revision;
    for (const entry of page.entries) {
      const key = atob(entry.key);
      const folder = separator && key.slice(0, key.indexOf(separator, prefix.length) + 1);
      items.set(folder || key, folder ? { key: folder, isFolder: true } : { ...entry, key });
    }
    const last = [...items.values()].at(-1);
    if (!page.more) start = null;
    else start = last.isFolder ? prefixEnd(last.key) : `${last.key}\0`;
  }
  return { items: [...items.values()], revision, more: start !== null };
}

/** Prompt for the name of a new key, then open the editor. */
async function createKey(prefix, go) {
  const writable = readableResources("key").filter((candidate) => mayWrite("key", candidate));
  const name = input({ class: "mono", value: keyText(mayWrite("key", prefix) ? prefix : writable[0]) });
  const run = async () => {
    const key = keyFromText(name.value);
    if (!key || key.length > MAX_KEY_BYTES)
      throw fieldError(name, `The name must be 1 to ${MAX_KEY_BYTES} bytes long`);
    if (/^(_system:|\.\.?$)/.test(key)) throw fieldError(name, "This name is reserved");
    if (!mayWrite("key", key))
      throw fieldError(name, `The name must start with ${writable.map(keyText).join(" or ")}`);
    if (await readKey(key)) throw fieldError(name, "This key already exists");
    return key;
  };
  const content = field("Name", name, "Use / to create folders, as in shop/settings.");
  const pending = dialog("New key", content, { action: "Continue", run });
  name.setSelectionRange(name.value.length, name.value.length);
  const key = await pending;
  if (key && !drafts.has(key)) setDraft(key, { was: null, value: "" });
  if (key) go(keyLink(folderOf(key), key));
}

function filter(prefix, separator, go) {
  const prefixInput = input({ id: "key-prefix", class: "mono", value: keyText(prefix) });
  const option = (value) => h("option", { value, selected: value === separator }, value || "none");
  const onchange = () => go(keyLink(prefix, null, separatorSelect.value));
  const separatorSelect = h("select", { id: "key-by", onchange }, ["/", ":", ".", ""].map(option));
  const onsubmit = (event) => {
    event.preventDefault();
    go(keyLink(keyFromText(prefixInput.value), null, separatorSelect.value));
  };
  const labelled = (text, control) => h("span", null, h("label", { for: control.id }, text), " ", control);
  const parts = [
    labelled("Prefix", prefixInput),
    h("button", null, "Show"),
    labelled("Separator", separatorSelect),
  ];
  return h("form", { class: "filter", onsubmit }, parts);
}

function prefixBreadcrumbs(prefix, separator) {
  const entries = [["All keys", keyLink("", null, separator)]];
  for (let start = 0, end; start < prefix.length; start = end) {
    end = (separator && prefix.indexOf(separator, start) + 1) || prefix.length;
    entries.push([keyText(prefix.slice(start, end)), keyLink(prefix.slice(0, end), null, separator)]);
  }
  return prefix !== "" && breadcrumbs(...entries);
}

export async function mount(root, { signal, go, rest, query, escaped }) {
  const prefix = keyFromUrl(rest);
  const separator = query.get("by") ?? "/";
  const listing = h("div", { class: "listing" }, loadingState());
  const unsaved = h("div");
  const value = new ValuePanel(signal, draw);
  const changeCells = ({ key, type, mod_revision }) => [
    h("a", { href: keyLink(prefix, atob(key), separator) }, keyText(atob(key))),
    type === "put" ? badge("well", "written") : badge("off", "deleted"),
    formatCount(mod_revision),
  ];
  const feed = new Feed(
    "Changes",
    CHANGE_COLUMNS,
    FEED_ROWS,
    changeCells,
    note("Changes appear here in real time."),
  );
  const mayCreate = readableResources("key").some((candidate) => mayWrite("key", candidate));
  const add = mayCreate && button("New key…", () => createKey(prefix, go), { "data-shortcut": "n" });
  const state = mayCreate ? "Shared configuration and state for applications." : "You have read-only access.";
  const halves = h("div", { class: "halves" }, listing, value.element);
  const changes = mayRead("key", prefix) && feed.element;
  const above = [
    heading(title, state, mayRead("key", prefix) && folderMenu(prefix, separator, { signal, go }), add),
    unsaved,
    filter(prefix, separator, go),
    prefixBreadcrumbs(prefix, separator),
  ];
  show(root, above, halves, value.below, changes);
  const refresh = rovingFocus(listing, "a");
  let page = null;
  let limit = PAGE_ROWS;
  let timer = null;
  let reloadedAt = 0;
  let isStale = false;
  const load = keepCurrent(listing, { what: "the keys", read, draw: onPage, signal, intervalMs: POLL_INTERVAL_MS });

  async function read() {
    if (mayRead("key", prefix)) return listKeys(prefix, separator, limit, signal);
    // Show the prefixes that the token can read as folders.
    const prefixes = [...new Set(readableResources("key"))].filter((key) => key.startsWith(prefix)).sort();
    return { items: prefixes.map((key) => ({ key, isFolder: true })) };
  }

  function onPage(latest) {
    const isFirst = !page;
    page = latest;
    draw();
    if (isFirst && changes) watchChanges();
  }

  function draw() {
    const others = [...drafts.keys()].filter((key) => key !== value.key);
    const links = others.map((key) => [" ", h("a", { href: keyLink(folderOf(key), key) }, keyText(key))]);
    const notice =
      others.length > 0 && h("p", { class: "callout" }, badge("warn", "Unsaved changes:"), links);
    redraw(unsaved, others, () => notice);
    if (!page) return;
    redraw(listing, [page.items, page.more, value.key], () => {
      if (!changes && !page.items.length)
        return emptyState("You have no permission to read keys with this prefix");
      if (!page.items.length) return emptyState(prefix ? "No keys with this prefix" : "No keys yet");
      const more = button(
        "Load more",
        () => {
          limit += PAGE_ROWS;
          return load();
        },
        { "data-key": "" },
      );
      return [
        table("Keys", KEY_COLUMNS, page.items.map(item)),
        page.more && h("p", { class: "buttons" }, more),
      ];
    });
    refresh();
  }

  function item({ key, isFolder, mod_revision, lease }) {
    const href = isFolder ? keyLink(key, null, separator) : keyLink(prefix, key, separator);
    const onclick = (event) => {
      if (isFolder || event.ctrlKey || event.metaKey || event.shiftKey) return;
      event.preventDefault();
      history.replaceState(null, "", href);
      value.open(key);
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
    const kind = isFolder ? aside("folder") : lease > 0 && aside("leased");
    return [[h("a", properties, name), kind], !isFolder && formatCount(mod_revision)];
  }

  /** Add changes to the feed, and schedule a single reload for the whole burst. */
  function onChanges(batch) {
    feed.add(batch);
    isStale ||= batch.some((change) => atob(change.key) === value.key);
    timer ??= setTimeout(
      applyChanges,
      Math.max(RELOAD_DELAY_MS, reloadedAt + RELOAD_INTERVAL_MS - Date.now()),
    );
  }

  function applyChanges() {
    if (isStale) value.refresh();
    isStale = false;
    timer = null;
    reloadedAt = Date.now();
    load();
  }

  function watchChanges() {
    watch(`/v1/watch?prefix=${keyQuery(prefix)}&keys_only=true`, {
      signal,
      since: page.revision + 1,
      onEvent: ({ name, data }) => name === "changes" && onChanges(data.changes),
      onState: (connectionState, error) => {
        feed.setConnectionState(connectionState, error);
        if (error?.code !== "compacted") return;
        isStale = true;
        applyChanges();
      },
    });
  }

  // Parse the raw query, because URLSearchParams would corrupt a key that is not UTF-8.
  const selectedKey = /(?:^|&)key=([^&]+)/.exec(escaped)?.[1];
  if (selectedKey) value.open(keyFromUrl(selectedKey));
}
