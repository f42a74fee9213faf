// The members of the cluster.

import { table, update } from "../dom.js";
import { live } from "../live.js";

const COLUMNS = [["Name", "strong"], ["Role"], ["Version"]];

export function mount(root, { signal }) {
  const cells = ({ name, role, version }) => [name, role, version];
  live.follow(() => update(root, table("Members", COLUMNS, live.status?.members.map(cells) ?? [])), signal);
}
