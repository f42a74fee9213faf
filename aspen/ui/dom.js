// Elements from values, and the parts that only show something. All text becomes text nodes: nothing here, or anywhere
// in this folder, parses HTML. Parts that do something are in form.js, dialog.js and changes.js.

import { sentence } from "./format.js";

const SVG = "http://www.w3.org/2000/svg";

const present = (children) => children.flat(4).filter((child) => (child ?? false) !== false);

function fill(element, properties, children) {
  for (const [name, value] of Object.entries(properties ?? {})) {
    if ((value ?? false) === false) continue;
    if (name.startsWith("on")) element.addEventListener(name.slice(2), value);
    else element.setAttribute(name, value === true ? "" : value);
  }
  return show(element, children);
}

/** An HTML element: `h("td", {class: "number"}, 5)`. Children that are null, undefined or false are left out. */
export function h(tag, properties, ...children) {
  return fill(document.createElement(tag), properties, children);
}

/** An SVG element. */
export function s(tag, properties, ...children) {
  return fill(document.createElementNS(SVG, tag), properties, children);
}

/** Put `children` in place of what an element holds. */
export function show(element, ...children) {
  element.replaceChildren(...present(children));
  return element;
}

/** As `show`, but what is there already stays, and changes where it differs: so focus and selection stay too.
    For elements without listeners of their own. */
export function update(element, ...children) {
  patch(element, show(element.cloneNode(false), ...children));
}

function patch(old, fresh) {
  if (old.nodeName !== fresh.nodeName) return old.replaceWith(fresh);
  if (old.nodeType === Node.TEXT_NODE) {
    if (old.data !== fresh.data) old.data = fresh.data;
    return undefined;
  }
  for (const { name } of [...old.attributes])
    if (name !== "open" && !fresh.hasAttribute(name)) old.removeAttribute(name);
  for (const { name, value } of fresh.attributes)
    if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  const [before, after] = [[...old.childNodes], [...fresh.childNodes]];
  after.forEach((child, at) => (before[at] ? patch(before[at], child) : old.append(child)));
  before.slice(after.length).forEach((child) => child.remove());
  return undefined;
}

/** As `show(element, make())`, but only if `data` has changed and no menu is open there. The focus goes to the element
    with the same `data-key`. For elements with listeners. */
export function redraw(element, data, make) {
  const text = JSON.stringify(data);
  if (element.drawn === text || element.querySelector(":popover-open")) return;
  element.drawn = text;
  const focused = element.contains(document.activeElement) && document.activeElement;
  show(element, make());
  if (focused) refocus(element.querySelector(`[data-key="${CSS.escape(focused.dataset.key)}"]`));
}

/** Give the focus to an element; if it is gone, to the page's title. */
export function refocus(element) {
  (element?.isConnected ? element : document.querySelector("h1"))?.focus({ preventScroll: true });
}

/** Change an element's text only if it is another: screen readers and selections stay undisturbed. */
export function setText(element, text) {
  if (element.textContent !== text) element.textContent = text;
}

/** Tell screen readers, politely; the same text again is told again. */
export function say(text) {
  const region = document.getElementById("say");
  region.textContent = "";
  setTimeout(() => (region.textContent = text), 50);
}

/** What a page begins with: its title, what stands beside it (a sentence or badges), and buttons at the right. */
export function heading(title, state, ...buttons) {
  const end = h("div", { class: "buttons" }, buttons);
  return h(
    "div",
    { class: "head" },
    h("h1", { tabindex: "-1" }, title),
    h("p", { class: "state" }, state),
    end,
  );
}

/** The way back, above a heading: `crumbs(["Zones", "#/zones"])`. */
export function crumbs(...places) {
  const links = places.map(([text, href]) => h("li", null, h("a", { href }, text)));
  return h("nav", { class: "crumbs", "aria-label": "Where you are" }, h("ol", null, links));
}

/** Tabs as links: `[[text, href], …]`, of which `current` is the href that is open. */
export function tabLinks(label, parts, current) {
  const link = ([text, href]) => h("a", { href, "aria-current": href === current && "page" }, text);
  return h("nav", { class: "parts", "aria-label": label }, parts.filter(Boolean).map(link));
}

/** A table: `columns` are `[title, classes]`; `rows` are lists of cells, or what `row` has made. On a phone rows become
    blocks; tables.css says what the classes do. */
export function table(caption, columns, rows, properties) {
  const title = ([text, kind]) => h("th", { class: kind, scope: "col" }, h("span", null, text));
  const head = h("thead", null, h("tr", null, columns.map(title)));
  const body = rows.filter(Boolean).map((cells) => (Array.isArray(cells) ? row(columns, cells) : cells));
  const named = h("caption", { class: "hidden" }, caption);
  return h("div", { class: "box" }, h("table", properties, named, head, h("tbody", null, body)));
}

/** One row of such a table; cells may be text, nodes or lists of them. */
export function row(columns, cells, properties) {
  const cell = (content, at) => h("td", { class: columns[at][1], "data-title": columns[at][0] }, content);
  return h("tr", properties, cells.map(cell));
}

/** Pairs of a name and what it is. */
export function facts(pairs, kind = "facts") {
  const pair = ([name, value]) => h("div", null, h("dt", null, name), h("dd", null, value));
  return h("dl", { class: kind }, pairs.filter(Boolean).map(pair));
}

/** A line in small print, such as why a button is missing. */
export function note(...text) {
  return h("p", { class: "note quiet" }, text);
}

/** What stands in a place until its data comes. Tests wait until there is none. */
export function loading() {
  return h("p", { class: "quiet", "aria-busy": "true" }, "Loading…");
}

/** What a place says that has nothing to show: what is so, and what to do. */
export function empty(title, ...advice) {
  return h("div", { class: "empty" }, h("strong", null, title), h("div", null, advice));
}

/** What a place says where something failed. */
export function failed(what, error, again) {
  const retry = again && h("p", { class: "buttons" }, h("button", { onclick: again }, "Try again"));
  const why = h("p", null, sentence(error.message));
  return h("div", { class: "empty failed", role: "alert" }, h("strong", null, what), why, retry);
}

/** A state as a word with a mark before it (`well`, `warn`, `bad`, `off`): no meaning by colour alone. */
export function badge(kind, text, title) {
  return h("span", { class: `badge ${kind}`, title }, text);
}

/** What stands beside a value, less loudly. */
export function aside(text) {
  return [" ", h("span", { class: "aside" }, text)];
}

/** A long identifier, cut where there is no room; whole to whoever selects or hears it. */
export function id(text, href) {
  const shown = h("span", { class: "id", title: text }, text);
  return href ? h("a", { class: "id-link", href }, shown) : shown;
}

/** A button "Copy". `what` completes its name for screen readers; `text` may be a function. */
export function copier(text, what, kind = "plain") {
  const onclick = async ({ currentTarget: button }) => {
    const copied = await copy(typeof text === "function" ? text() : text, button);
    button.textContent = copied ? "Copied" : "Can’t copy here";
    say(`${button.textContent}: ${what}`);
    setTimeout(() => (button.textContent = "Copy"), 1_500);
  };
  return h("button", { type: "button", class: kind, "aria-label": `Copy ${what}`, onclick }, "Copy");
}

async function copy(text, button) {
  try {
    await navigator.clipboard.writeText(text);
    return true;
  } catch {
    // Browsers have `clipboard` only on HTTPS and loopback pages.
    const field = h("textarea", { class: "hidden" }, text);
    button.after(field);
    field.select();
    const copied = document.execCommand("copy");
    field.remove();
    button.focus();
    return copied;
  }
}

/** Text to take elsewhere, with what it is for: a command, lines for another server, a token. */
export function command(purpose, text, what = "the command") {
  const box = h("div", { class: "command" }, h("code", null, text), copier(text, what, "small"));
  return h("div", null, h("p", null, purpose), box);
}

/** Have the browser save bytes as a file. */
export function download(bytes, name, type = "application/octet-stream") {
  const url = URL.createObjectURL(new Blob([bytes], { type }));
  h("a", { href: url, download: name }).click();
  setTimeout(() => URL.revokeObjectURL(url), 10_000);
}

/** Up, Down, Home and End move between the elements that `selector` finds; Tab sees one of them. Returns what to
    call when there are others. */
export function roving(container, selector, { horizontal = false } = {}) {
  const [back, on] = horizontal ? ["ArrowLeft", "ArrowRight"] : ["ArrowUp", "ArrowDown"];
  const items = () => [...container.querySelectorAll(selector)];
  const mark = (chosen) => items().forEach((item) => (item.tabIndex = item === chosen ? 0 : -1));
  container.addEventListener("focusin", (event) => {
    const item = event.target.closest(selector);
    if (item) mark(item);
  });
  container.addEventListener("keydown", (event) => {
    const all = items();
    const at = all.indexOf(event.target.closest(selector));
    if (at < 0) return;
    const next = { [back]: at - 1, [on]: at + 1, Home: 0, End: all.length - 1 }[event.key];
    if (next === undefined) return;
    event.preventDefault();
    all[Math.max(0, Math.min(next, all.length - 1))].focus();
  });
  const refresh = () => mark(items().find((item) => item.getAttribute("tabindex") === "0") ?? items()[0]);
  refresh();
  return refresh;
}
