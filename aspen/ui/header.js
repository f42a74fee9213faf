// The page header: search, cluster status, the user menu, and keyboard shortcuts.

import { hasToken, signIn } from "./api.js";
import { button } from "./changes.js";
import { dialog, menuButton } from "./dialog.js";
import { announce, detailList, h, redraw, setText, update } from "./dom.js";
import { pluralize, toSentence } from "./format.js";
import { live } from "./live.js";
import { identity, mayRead } from "./rights.js";
import { serviceFailures } from "./services/failures.js";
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
function clusterState({ status, health, error }) {
  if (error) return error.status ? ["off", "not signed in"] : ["bad", "unreachable"];
  const members = status?.members ?? [];
  const unreachable = members.filter((member) => !member.reachable).length;
  if (health.checks.some((check) => check.name === "leader" && check.status !== "healthy"))
    return ["bad", "no leader"];
  if (unreachable)
    return ["warn", `${unreachable} of ${members.length} members unreachable`, `${unreachable} down`];
  const diskFaults = members.filter((member) => member.disk_fault).length;
  if (diskFaults) return ["warn", `disk fault on ${diskFaults} of ${members.length} members`, "disk fault"];
  const diverged = members.filter((member) => member.diverged).length;
  if (diverged) return ["bad", `${diverged} of ${members.length} members diverged`, "diverged"];
  const stalled = members.filter((member) => member.currency !== "current").length;
  if (stalled && health.status !== "unhealthy")
    return ["warn", `${stalled} of ${members.length} members not current`, `${stalled} behind`];
  if (health.status !== "healthy")
    return [health.status === "degraded" ? "warn" : "bad", `this node is ${health.status}`, health.status];
  const label = mayRead("service") ? "healthy" : "node healthy"; // Servers may be failing out of sight.
  return ["well", members.length > 1 ? `all ${members.length} members healthy` : label, label];
}

/** Like `clusterState`, for the servers behind the services. Returns null if none is failing. */
function serverState({ services, error }) {
  if (error) return ["warn", "state of servers unknown", "unknown"];
  if (!services) return ["off", "checking…"];
  const down = services.filter(({ healthy }) => !healthy).length;
  if (down) return ["bad", `${pluralize(down, "service")} down`];
  const failing = services.flatMap((service) => service.failing).length;
  return failing ? ["warn", `${pluralize(failing, "server")} failing`, `${failing} failing`] : null;
}

/** Return the worse of the two states. The cluster's wins a tie. */
function worstState() {
  const cluster = clusterState(live);
  const servers = serverState(serviceFailures) ?? cluster;
  return cluster[0] === "well" || (cluster[0] === "warn" && servers[0] === "bad") ? servers : cluster;
}

function draw() {
  const [kind, label, shortLabel = label] = worstState();
  statusBadge.className = `pulse badge ${kind}`;
  update(
    statusBadge,
    h("span", { class: "wide-only" }, label),
    h("span", { class: "narrow-only" }, shortLabel),
  );
  if (lastAnnounced !== null && lastAnnounced !== label) announce(`Cluster status: ${label}`);
  if (serviceFailures.services) lastAnnounced = label;
  if (identity.name) signedOnUser = identity.user;
  setText(menuLabel, identity.admin && !identity.user ? "admin" : identity.name || "Menu");

  const { status, code, message } = live.error ?? {};
  let text =
    label === "no leader" ? "The cluster has no leader. Changes will wait until one is elected." : "";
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
  live.subscribe(draw);
  serviceFailures.addEventListener("change", draw);
}
