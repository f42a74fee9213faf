// The search leads to the zone of a name.

export const title = "Search";

export function mount(root, { query }) {
  location.replace(`#/zones?q=${encodeURIComponent(query.get("q") ?? "")}`);
}
