// What was typed into a form stays in this browser until it is used.

export function kept(key) {
  try {
    return JSON.parse(localStorage.getItem(`aspen-${key}`)) ?? {};
  } catch {
    return {};
  }
}

/** Without `values`, forget them. */
export function keep(key, values) {
  try {
    if (values) localStorage.setItem(`aspen-${key}`, JSON.stringify(values));
    else localStorage.removeItem(`aspen-${key}`);
  } catch {
    // Then they last as long as the page.
  }
}
