// Keeps unsubmitted form input in local storage.

import { ownedKey } from "../session.js";

export function loadFormDraft(key) {
  try {
    return JSON.parse(localStorage.getItem(ownedKey(key))) ?? {};
  } catch {
    return {};
  }
}

/** Save a form's values, or delete them if `values` is omitted. */
export function saveFormDraft(key, values) {
  try {
    if (values) localStorage.setItem(ownedKey(key), JSON.stringify(values));
    else localStorage.removeItem(ownedKey(key));
  } catch {
    // Storage is unavailable, so the input lasts until the page is reloaded.
  }
}
