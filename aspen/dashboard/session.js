// What the browser keeps for the signed-in user: the token and unsaved drafts.
//
// Every draft is stored under `ownedKey(key)`, which names its owner, so one user never loads another's. A
// page serves a single user. It reloads when the user changes, which also drops everything held in memory.

import { emptyState, h, heading, show } from "./dom.js";

/** The node's URL as the browser sees it, which includes any sub-path of a proxy. It has no final slash. */
export const NODE_URL = new URL("..", import.meta.url).href.slice(0, -1);

// Several clusters can share an origin under different sub-paths, and with it the browser's storage.
const SUB_PATH = NODE_URL.slice(location.origin.length);
const TOKEN_KEY = `aspen-token${SUB_PATH}`;
/** Every sign-in copies this random value from the shared storage into its tab. Signing out deletes it. */
const STAMP_KEY = `aspen-token-stamp${SUB_PATH}`;
const DRAFT_PREFIX = `aspen-draft${SUB_PATH} `;
const STORAGE_AREAS = ["localStorage", "sessionStorage"];
/** How long to wait for other tabs to report their unsaved changes. */
const TAB_REPLY_MS = 200;

const otherTabs = new BroadcastChannel(`aspen${SUB_PATH}`);
const unsavedChecks = [];
let ownerPrefix = null;
let ownerToken = null;
let isOwnerTokenRejected = false;
let isLeaving = false;

/**
 * Dispatches "start" once the user is known, and their drafts can be read. It dispatches "renew" if the page's
 * token has expired and is replaced. The old token's drafts are then gone, and an editor that is on the screen
 * stores its draft again if the new token may save it.
 */
export const session = new EventTarget();

/** Call `work` with each storage area that the browser allows. */
function forEachStorage(work) {
  for (const area of STORAGE_AREAS) {
    try {
      work(window[area]);
    } catch {
      // This area is unavailable or full.
    }
  }
}

function removeKeys(isSelected) {
  forEachStorage((storage) => {
    for (const key of Object.keys(storage).filter(isSelected)) storage.removeItem(key);
  });
}

/** Return this tab's own token, or else the one that all tabs share. */
export function loadToken() {
  try {
    return sessionStorage.getItem(TOKEN_KEY) ?? localStorage.getItem(TOKEN_KEY);
  } catch {
    return null;
  }
}

/** Keep a token until the tab is closed or, with `staysSignedIn`, for all tabs until the user signs out. */
export function storeToken(token, staysSignedIn) {
  try {
    sessionStorage.removeItem(TOKEN_KEY);
    (staysSignedIn ? localStorage : sessionStorage).setItem(TOKEN_KEY, token);
    const stamp = localStorage.getItem(STAMP_KEY) ?? String(Math.random());
    forEachStorage((storage) => storage.setItem(STAMP_KEY, stamp));
  } catch {
    // Storage is unavailable, so the token lasts until the page is reloaded.
  }
}

/** Return the storage key for the user's draft. Like unavailable storage, this throws if there is no user. */
export function ownedKey(key) {
  if (ownerPrefix === null || isLeaving) throw new Error("nobody is signed in");
  return ownerPrefix + key;
}

/** Return true if a storage event concerns the user's draft `key`. */
export function isOwnedKey(storageKey, key) {
  return storageKey === ownerPrefix + key;
}

/** Ask before closing the tab or signing out whenever `hasUnsaved()` returns true. */
export function warnBeforeUnload(hasUnsaved) {
  unsavedChecks.push(hasUnsaved);
}

function isUnsavedInTab() {
  return unsavedChecks.some((check) => check());
}

/** Make `identity` the owner of this page. If the page already belongs to someone else, reload it. */
export function startSession({ principal, user, created_s: createdS }) {
  // A revoked token's name can be given to someone else, so its creation time is part of the owner.
  const prefix = `${DRAFT_PREFIX}${JSON.stringify([principal, createdS])} `;
  const isRenewal = isOwnerTokenRejected;
  if (ownerPrefix === null || isRenewal) ownerToken = loadToken();
  isOwnerTokenRejected = false;
  if (prefix === ownerPrefix) return;
  if (ownerPrefix !== null) {
    if (isRenewal) renewSession(prefix);
    leave();
    return;
  }
  ownerPrefix = prefix;
  if (user) {
    // A browser has one session with the proxy, so any earlier user has left without using our Sign out.
    removeKeys((key) => key.startsWith(`${DRAFT_PREFIX}["user `) && !key.startsWith(prefix));
  }
  session.dispatchEvent(new Event("start"));
}

/** Record that the node no longer accepts a token. New tabs then don't try it. */
export function noteRejectedToken(token) {
  isOwnerTokenRejected ||= token !== null && token === ownerToken;
  forEachStorage((storage) => {
    if (storage === localStorage && storage.getItem(TOKEN_KEY) === token) storage.removeItem(TOKEN_KEY);
  });
}

function renewSession(prefix) {
  removeKeys(isOwnDraft);
  ownerPrefix = prefix;
  session.dispatchEvent(new Event("renew"));
}

/** Resolve to true if signing out would discard unsaved changes, in this tab or another. */
export async function hasDrafts() {
  if (hasOwnDrafts()) return true;
  const signal = AbortSignal.timeout(TAB_REPLY_MS);
  return new Promise((resolve) => {
    const onMessage = ({ data }) => data === "unsaved" && resolve(true);
    otherTabs.addEventListener("message", onMessage, { signal });
    signal.addEventListener("abort", () => resolve(false));
    otherTabs.postMessage("ask");
  });
}

function hasOwnDrafts() {
  let isFound = isUnsavedInTab();
  forEachStorage((storage) => (isFound ||= Object.keys(storage).some(isOwnDraft)));
  return isFound;
}

function isOwnDraft(key) {
  return ownerPrefix !== null && key.startsWith(ownerPrefix);
}

/** Delete the token and drafts of every tab, whoever uses it. Then go to `url` or, without one, just say so. */
export function endSession(url) {
  otherTabs.postMessage("end");
  forgetUser();
  if (url) leave(url);
  else showSignedOut("You are still signed in to the proxy in front of this node. Sign out there too.");
}

/** Replace the page with a notice. Reloading it instead could make a proxy sign the user in again. */
function showSignedOut(advice) {
  isLeaving = true;
  document.title = "Signed out · Aspen";
  history.replaceState(null, "", location.pathname);
  const signIn = h("a", { href: location.pathname }, "Sign in again");
  const notice = emptyState(
    "Your unsaved changes were removed from this browser",
    h("p", null, advice),
    signIn,
  );
  show(document.body, h("main", null, heading("Signed out"), notice));
}

/** Return true if the page has lost its user, and must send no more requests. */
export function hasSessionEnded() {
  return isLeaving;
}

function forgetUser() {
  removeKeys((key) => key === TOKEN_KEY || key === STAMP_KEY || isOwnDraft(key));
}

/** A tab that was closed, unloaded or on another site keeps its storage, but hears of no sign-out. */
function forgetIfSignedOut() {
  forEachStorage((storage) => {
    const stamp = storage.getItem(STAMP_KEY);
    if (stamp === null || stamp === localStorage.getItem(STAMP_KEY)) return;
    for (const key of Object.keys(storage)) {
      if (key === TOKEN_KEY || key === STAMP_KEY || key.startsWith(DRAFT_PREFIX)) storage.removeItem(key);
    }
  });
}

/** Blank the page, and replace it with `url`. By default, reload it. */
function leave(url) {
  if (isLeaving) return;
  isLeaving = true;
  document.body.hidden = true;
  if (url) location.replace(url);
  else location.reload();
}

forgetIfSignedOut();
otherTabs.addEventListener("message", ({ data }) => {
  if (data === "ask" && !isLeaving && hasOwnDrafts()) otherTabs.postMessage("unsaved");
  if (data === "end") {
    forgetUser();
    showSignedOut();
  }
});
window.addEventListener("beforeunload", (event) => !isLeaving && isUnsavedInTab() && event.preventDefault());
// The Back button can restore a page with all that it held in memory.
window.addEventListener("pageshow", ({ persisted }) => persisted && location.reload());
