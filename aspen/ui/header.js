// What is on every page: the search, the cluster's state, who you are, and the keys of the keyboard.

import { hasToken, signIn, useToken } from "./api.js";
import { button } from "./changes.js";
import { dialog, menuButton } from "./dialog.js";
import { facts, h, redraw, say, setText, update } from "./dom.js";
import { sentence } from "./format.js";
import { live } from "./live.js";
import { holder, mayRead } from "./rights.js";

const SHORTCUTS = [
  ["/", "Search everything"],
  ["1 … 5", "Open the pages at the top"],
  ["n", "Add a record"],
  ["↑ ↓", "Move between rows"],
  ["Enter", "Edit or open the row"],
  ["Esc", "Put the row back"],
  ["Del", "Delete the record"],
  ["Ctrl+S", "Save"],
  ["Ctrl+Z", "Undo what was just done"],
  ["?", "This list"],
];
const THEMES = { light: "Light theme", dark: "Dark theme", "": "Theme of the system" };

const [main, banner, lookup] = ["main", "banner", "lookup-text"].map((id) => document.getElementById(id));
const pulse = h("a");
const who = h("span", null, "Menu");
let spoken = null;

function choose(theme) {
  document.documentElement.dataset.theme = theme;
  try {
    localStorage.setItem("aspen-theme", theme);
  } catch {
    // It lasts as long as the page.
  }
}

function shortcuts() {
  dialog("Keyboard shortcuts", facts(SHORTCUTS.map(([key, what]) => [h("kbd", null, key), what])));
}

async function useAnother() {
  await signIn();
  live.now();
}

function items() {
  const others = Object.keys(THEMES).filter(
    (each) => each !== (document.documentElement.dataset.theme ?? ""),
  );
  return [
    ...others.map((theme) => [THEMES[theme], () => choose(theme)]),
    ["Keyboard shortcuts", shortcuts],
    ["Use a token…", useAnother],
    hasToken() && ["Forget token", () => (useToken(null), location.reload())],
  ];
}

/** `[kind of badge, words, the same for phones]` */
function state({ status, health, error }) {
  if (error) return error.status ? ["off", "not signed in"] : ["bad", "unreachable"];
  const members = status?.members ?? [];
  const silent = members.filter((member) => !member.heard).length;
  if (health.checks.some((check) => check.name === "leader" && check.status !== "healthy"))
    return ["bad", "no leader"];
  if (silent) return ["warn", `${silent} of ${members.length} members silent`, `${silent} silent`];
  const diskFaults = members.filter((member) => member.disk_fault).length;
  if (diskFaults) return ["warn", `disk fault on ${diskFaults} of ${members.length} members`, "disk fault"];
  const diverged = members.filter((member) => member.diverged).length;
  if (diverged) return ["bad", `${diverged} of ${members.length} members diverged`, "diverged"];
  if (health.status !== "healthy")
    return [health.status === "degraded" ? "warn" : "bad", `this node is ${health.status}`, health.status];
  return ["well", members.length > 1 ? `all ${members.length} members healthy` : "healthy", "healthy"];
}

function draw() {
  const [kind, words, word = words] = state(live);
  pulse.className = `pulse badge ${kind}`;
  if (mayRead("cluster")) pulse.href = "#/cluster";
  else pulse.removeAttribute("href");
  update(pulse, h("span", { class: "wide-only" }, words), h("span", { class: "narrow-only" }, word));
  if (spoken !== null && spoken !== words) say(`The cluster: ${words}`);
  spoken = words;
  setText(who, holder.admin ? "admin" : holder.name || "Menu");

  const { status, message } = live.error ?? {};
  let text = words === "no leader" ? "The cluster has no leader at the moment. Changes wait for one." : "";
  if (status === 401) text = hasToken() ? "This node doesn’t accept your token." : "This node needs a token.";
  else if (message)
    text = sentence(message) + (status ? "" : " The page keeps trying; what it shows may be old.");
  banner.hidden = !text;
  redraw(banner, text, () => [text, [401, 403].includes(status) && button("Enter a token", useAnother)]);
}

function pressed(event) {
  const key = event.ctrlKey || event.metaKey ? `Ctrl+${event.key}` : event.key;
  if (key === "Escape" && event.target === lookup) main.focus();
  const isTyping = event.target.closest("input, select, textarea") && key !== "Ctrl+s";
  if (isTyping || event.altKey || event.defaultPrevented || document.querySelector("dialog[open]")) return;
  const marked = [...document.querySelectorAll("[data-shortcut]")];
  const target = marked.find((each) => each.dataset.shortcut === key && each.checkVisibility());
  if (key === "/") (lookup.focus(), lookup.select());
  else if (key === "?") shortcuts();
  else if (target) target.click();
  else return;
  event.preventDefault();
}

export function startHeader(go) {
  document.getElementById("tools").append(pulse, menuButton(who, items, { class: "small", id: "who" }));
  document.addEventListener("keydown", pressed);
  lookup.form.addEventListener("submit", (event) => {
    event.preventDefault();
    if (lookup.value.trim()) go(`#/search?q=${encodeURIComponent(lookup.value.trim())}`);
  });
  document.getElementById("skip").addEventListener("click", (event) => {
    event.preventDefault();
    main.focus();
  });
  live.follow(draw);
}
