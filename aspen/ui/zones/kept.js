// Keeps unsubmitted form input in local storage.

export function loadFormDraft(key) {
  try {
    return JSON.parse(localStorage.getItem(`aspen-${key}`)) ?? {};
  } catch {
    return {};
  }
}

/** Save a form's values, or delete them if `values` is omitted. */
export function saveFormDraft(key, values) {
  try {
    if (values) localStorage.setItem(`aspen-${key}`, JSON.stringify(values));
    else localStorage.removeItem(`aspen-${key}`);
  } catch {
    // Storage is unavailable, so the input lasts until the page is reloaded.
  }
}
