// DOM helpers and presentational components. Interactive components are in form.js, dialog.js and changes.js.
//
// Strings always become text nodes. The dashboard never parses HTML.

import { toSentence } from "./format.js";

const SVG_NAMESPACE = "http://www.w3.org/2000/svg";

const flattenChildren = (children) => children.flat(4).filter((child) => (child ?? false) !== false);

function fill(element, properties, children) {
  for (const [name, value] of Object.entries(properties ?? {})) {
    if ((value ?? false) === false) continue;
    if (name.startsWith("on")) element.addEventListener(name.slice(2), value);
    else element.setAttribute(name, value === true ? "" : value);
  }
  return show(element, children);
}

/** Create an HTML element, as in `h("td", {class: "number"}, 5)`. Null, undefined and false are skipped. */
export function h(tag, properties, ...children) {
  return fill(document.createElement(tag), properties, children);
}

/** Create an SVG element. */
export function svgElement(tag, properties, ...children) {
  return fill(document.createElementNS(SVG_NAMESPACE, tag), properties, children);
}

/** Replace the element's children. */
export function show(element, ...children) {
  element.replaceChildren(...flattenChildren(children));
  return element;
}

/**
 * Like `show`, but patch the existing nodes, which preserves focus and selection. Event listeners are not
 * patched, so use `redraw` for content that has any.
 */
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
  const before = [...old.childNodes];
  const after = [...fresh.childNodes];
  after.forEach((child, index) => (before[index] ? patch(before[index], child) : old.append(child)));
  before.slice(after.length).forEach((child) => child.remove());
  return undefined;
}

/**
 * Call `show(element, render())` if `data` has changed and the element has no open menu. The focus moves to
 * the new element with the same `data-key` or, without one, the same `aria-label` or `href`.
 */
export function redraw(element, data, render) {
  const text = JSON.stringify(data);
  if (element.renderedState === text || element.querySelector(":popover-open")) return;
  element.renderedState = text;
  const focused = element.contains(document.activeElement) && document.activeElement;
  show(element, render());
  if (!focused) return;
  const key = ["data-key", "aria-label"].find((name) => focused.hasAttribute(name)) ?? "href";
  refocus(element.querySelector(`[${key}="${CSS.escape(focused.getAttribute(key))}"]`));
}

/** Focus an element, or the page title if the element has been removed. */
export function refocus(element) {
  (element?.isConnected ? element : document.querySelector("h1"))?.focus({ preventScroll: true });
}

/** Set an element's text only if it differs, so as not to disturb screen readers and selections. */
export function setText(element, text) {
  if (element.textContent !== text) element.textContent = text;
}

/** Announce text to screen readers. The region is cleared first so that repeated text is announced again. */
export function announce(text) {
  const region = document.getElementById("say");
  region.textContent = "";
  setTimeout(() => (region.textContent = text), 50);
}

/** Render a page header: the title, a subtitle or badges, and buttons on the right. */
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

/** Render breadcrumbs, as in `breadcrumbs(["Zones", "#/zones"])`. */
export function breadcrumbs(...entries) {
  const links = entries.map(([text, href]) => h("li", null, h("a", { href }, text)));
  return h("nav", { class: "crumbs", "aria-label": "Breadcrumb" }, h("ol", null, links));
}

/** Render tabs as links. Each tab is `[text, href]`, and `current` is the href of the active tab. */
export function tabLinks(label, tabs, current) {
  const link = ([text, href]) => h("a", { href, "aria-current": href === current && "page" }, text);
  return h("nav", { class: "parts", "aria-label": label }, tabs.filter(Boolean).map(link));
}

/**
 * Render a table. Each column is `[title, classes]`, and each row is a list of cells or a result of `row`.
 * See tables.css for the classes, which control the layout on narrow screens.
 */
export function table(caption, columns, rows, properties) {
  const title = ([text, kind]) => h("th", { class: kind, scope: "col" }, h("span", null, text));
  const head = h("thead", null, h("tr", null, columns.map(title)));
  const body = rows.filter(Boolean).map((cells) => (Array.isArray(cells) ? row(columns, cells) : cells));
  const captionElement = h("caption", { class: "hidden" }, caption);
  return h("div", { class: "box" }, h("table", properties, captionElement, head, h("tbody", null, body)));
}

/** Render a table row. A cell can be text, a node, or a list of either. */
export function row(columns, cells, properties) {
  const cell = (content, index) =>
    h("td", { class: columns[index][1], "data-title": columns[index][0] }, content);
  return h("tr", properties, cells.map(cell));
}

/** Render `[name, value]` pairs as a description list. */
export function detailList(pairs, kind = "facts") {
  const pair = ([name, value]) => h("div", null, h("dt", null, name), h("dd", null, value));
  return h("dl", { class: kind }, pairs.filter(Boolean).map(pair));
}

/** Render a line of small print, such as the reason why a button is missing. */
export function note(...text) {
  return h("p", { class: "note quiet" }, text);
}

/** Render a loading placeholder. The browser tests wait until no element is `aria-busy`. */
export function loadingState() {
  return h("p", { class: "quiet", "aria-busy": "true" }, "Loading…");
}

/** Render an empty state, with a title and optional advice. */
export function emptyState(title, ...advice) {
  return h("div", { class: "empty" }, h("strong", null, title), h("div", null, advice));
}

/** Render an error, with a retry button if `onRetry` is given. */
export function errorState(what, error, onRetry) {
  const retry = onRetry && h("p", { class: "buttons" }, h("button", { onclick: onRetry }, "Try again"));
  const message = h("p", null, toSentence(error.message));
  return h("div", { class: "empty failed", role: "alert" }, h("strong", null, what), message, retry);
}

/**
 * Render a status badge of kind `well`, `warn`, `bad` or `off`. Each kind has a shape as well as a colour.
 */
export function badge(kind, text, title) {
  return h("span", { class: `badge ${kind}`, title }, text);
}

/** Render secondary text after a value. */
export function aside(text) {
  return [" ", h("span", { class: "aside" }, text)];
}

/** Render a long identifier, truncated to fit. Selection and screen readers still get the full text. */
export function truncatedId(text, href) {
  const shown = h("span", { class: "id", title: text }, text);
  return href ? h("a", { class: "id-link", href }, shown) : shown;
}

/** Create a Copy button. `text` may be a function, and `what` completes the button's accessible name. */
export function copyButton(text, what, kind = "plain") {
  const onclick = async ({ currentTarget: button }) => {
    const copied = await copyText(typeof text === "function" ? text() : text, button);
    button.textContent = copied ? "Copied" : "Copy failed";
    announce(`${button.textContent}: ${what}`);
    setTimeout(() => (button.textContent = "Copy"), 1_500);
  };
  return h("button", { type: "button", class: kind, "aria-label": `Copy ${what}`, onclick }, "Copy");
}

/** Copy text to the clipboard, and return true if that worked. `button` keeps the focus. */
export async function copyText(text, button) {
  try {
    await navigator.clipboard.writeText(text);
    return true;
  } catch {
    // The Clipboard API is only available over HTTPS and on loopback addresses.
    const field = h("textarea", { class: "hidden" }, text);
    button.after(field);
    field.select();
    const copied = document.execCommand("copy");
    field.remove();
    button.focus();
    return copied;
  }
}

/** Render copyable text, such as a command or a token, below a sentence that introduces it. */
export function codeBlock(purpose, text, what = "the command") {
  const box = h("div", { class: "command" }, h("code", null, text), copyButton(text, what, "small"));
  return h("div", null, h("p", null, purpose), box);
}

/** Download bytes as a file. */
export function download(bytes, name, type = "application/octet-stream") {
  const url = URL.createObjectURL(new Blob([bytes], { type }));
  h("a", { href: url, download: name }).click();
  setTimeout(() => URL.revokeObjectURL(url), 10_000);
}

/**
 * Make the elements that match `selector` a single tab stop, navigated with the arrow keys, Home and End.
 * Returns a function to call after the elements have changed.
 */
export function rovingFocus(container, selector, { horizontal = false } = {}) {
  const [previousKey, nextKey] = horizontal ? ["ArrowLeft", "ArrowRight"] : ["ArrowUp", "ArrowDown"];
  const items = () => [...container.querySelectorAll(selector)];
  const setTabStop = (active) => items().forEach((item) => (item.tabIndex = item === active ? 0 : -1));
  container.addEventListener("focusin", (event) => {
    const item = event.target.closest(selector);
    if (item) setTabStop(item);
  });
  container.addEventListener("keydown", (event) => {
    const all = items();
    const index = all.indexOf(event.target.closest(selector));
    if (index < 0) return;
    const next = { [previousKey]: index - 1, [nextKey]: index + 1, Home: 0, End: all.length - 1 }[event.key];
    if (next === undefined) return;
    event.preventDefault();
    all[Math.max(0, Math.min(next, all.length - 1))].focus();
  });
  const refresh = () =>
    setTabStop(items().find((item) => item.getAttribute("tabindex") === "0") ?? items()[0]);
  refresh();
  return refresh;
}
