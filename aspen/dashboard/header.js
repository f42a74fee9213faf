// The page header: search, cluster status, the user menu, and keyboard shortcuts.

import { hasToken, signIn } from "./api.js";
import { button } from "./changes.js";
import { dialog, menuButton } from "./dialog.js";
import { announce, detailList, h, redraw, setText, update } from "./dom.js";
import { pluralize, toSentence } from "./format.js";
import { live } from "./live.js";
import { badgeKind, clusterProblems, stopsChanges } from "./problems.js";
import { identity } from "./rights.js";
import { NODE_URL, endSession, hasDrafts } from "./session.js";

const SHORTCUTS = [
  ["/", "Search"],
  ["o", "Open the overview"],
  ["q", "Open the queries"],
  ["1 … 7", "Open the other pages"],
  ["n", "Add a record"],
  ["↑ ↓", "Move between rows"],
  ["Enter", "Edit or open the row"],
  ["x", "Select the record"],
  ["Esc", "Revert the row"],
  ["Del", "Delete the record"],
  ["Ctrl+S", "Save"],
  ["Ctrl+Z", "Undo the last action"],
  ["?", "Show keyboard shortcuts"],
];
const THEMES = { light: "Light theme", dark: "Dark theme", "": "System theme" };

const main = document.getElementById("main");
const banner = document.getElementById("banner");
const searchInput = document.getElementById("lookup-text");
const statusBadge = h("a", { href: "#/overview" });
const menuLabel = h("span", null, "Menu");
let lastAnnounced = null;
/** The single sign-on user, who can still sign out after their session has expired. */
let signedOnUser = null;

function setTheme(theme) {
  document.documentElement.dataset.theme = theme;
  try {
    localStorage.setItem("aspen-theme", theme);
  } catch {
    // Storage is unavailable, so the theme lasts until the page is reloaded.
  }
}

function showShortcuts() {
  dialog(
    "Keyboard shortcuts",
    detailList(SHORTCUTS.map(([key, description]) => [h("kbd", null, key), description])),
  );
}

async function switchToken() {
  await signIn();
  live.pollNow();
}

async function signOut() {
  const warning = h("p", null, "You have unsaved changes. Signing out removes them from this browser.");
  const options = { action: "Discard and sign out", danger: true };
  if ((await hasDrafts()) && !(await dialog("Sign out?", warning, options))) return;
  endSession(signedOnUser ? signedOnUser.sign_out_url : `${NODE_URL}/ui/`);
}

function menuItems() {
  const others = Object.keys(THEMES).filter(
    (item) => item !== (document.documentElement.dataset.theme ?? ""),
  );
  return [
    ...others.map((theme) => [THEMES[theme], () => setTheme(theme)]),
    ["Keyboard shortcuts", showShortcuts],
    ["Sign in with a token…", switchToken],
    (hasToken() || signedOnUser) && ["Sign out", signOut],
  ];
}

/** Return the cluster status as `[badge kind, label, short label]`. */
function clusterState() {
  if (live.error) return live.error.status ? ["off", "not signed in"] : ["bad", "unreachable"];
  const { list, error } = clusterProblems;
  if (error) return ["warn", "state unknown", "unknown"];
  if (!list) return ["off", "checking…"];
  const { problems } = list;
  if (problems.length) return [badgeKind(problems[0]), pluralize(problems.length, "problem")];
  return list.is_filtered ? ["off", "no visible problems", "partial"] : ["well", "no problems"];
}

function draw() {
  const [kind, label, shortLabel = label] = clusterState();
  statusBadge.className = `pulse badge ${kind}`;
  update(
    statusBadge,
    h("span", { class: "wide-only" }, label),
    h("span", { class: "narrow-only" }, shortLabel),
  );
  if (lastAnnounced !== null && lastAnnounced !== label) announce(`Cluster status: ${label}`);
  if (clusterProblems.list || clusterProblems.error) lastAnnounced = label;
  if (identity.name) signedOnUser = identity.user;
  setText(menuLabel, identity.admin && !identity.user ? "admin" : identity.name || "Menu");

  const { status, code, message } = live.error ?? {};
  const outage = clusterProblems.list?.problems.find(stopsChanges);
  banner.classList.toggle("listed", Boolean(outage));
  let text = outage?.summary ?? "";
  if (code === "unauthorized")
    text = hasToken() ? "This node rejected your token." : "This node requires a token.";
  else if (message)
    text = toSentence(message) + (status ? "" : " Retrying. The data shown may be out of date.");
  banner.hidden = !text;
  // A reload makes the proxy show its sign-in page.
  const signInAgain = code === "proxy_denied" ? () => location.reload() : switchToken;
  redraw(banner, text, () => [text, [401, 403].includes(status) && button("Sign in", signInAgain)]);
}

function onKeyDown(event) {
  const key = event.ctrlKey || event.metaKey ? `Ctrl+${event.key}` : event.key;
  if (key === "Escape" && event.target === searchInput) main.focus();
  const isTyping = event.target.closest("input, select, textarea") && key !== "Ctrl+s";
  if (isTyping || event.altKey || event.defaultPrevented || document.querySelector("dialog[open]")) return;
  const candidates = [...document.querySelectorAll("[data-shortcut]")];
  const target = candidates.find((item) => item.dataset.shortcut === key && item.checkVisibility());
  if (key === "/") {
    searchInput.focus();
    searchInput.select();
  } else if (key === "?") showShortcuts();
  else if (target) target.click();
  else return;
  event.preventDefault();
}

export function startHeader(go) {
  document
    .getElementById("tools")
    .append(statusBadge, menuButton(menuLabel, menuItems, { class: "small", id: "who" }));
  document.addEventListener("keydown", onKeyDown);
  searchInput.form.addEventListener("submit", (event) => {
    event.preventDefault();
    if (searchInput.value.trim()) go(`#/search?q=${encodeURIComponent(searchInput.value.trim())}`);
  });
  document.getElementById("skip").addEventListener("click", (event) => {
    event.preventDefault();
    main.focus();
  });
  clusterProblems.subscribe(draw);
}
