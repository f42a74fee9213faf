// Applies the saved theme before the first paint. Without one, the system theme is used.
try {
  const chosen = localStorage.getItem("aspen-theme");
  if (chosen === "light" || chosen === "dark") document.documentElement.dataset.theme = chosen;
} catch {
  // Storage is unavailable, so use the system theme.
}
