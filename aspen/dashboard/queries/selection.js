// Which queries the lists and the live view cover: the permission, the filters that they share, and the
// members that are left out.

import { memberName } from "../cluster/changes.js";
import { emptyState, h, note } from "../dom.js";
import { stripDot, toSentence } from "../format.js";
import { live } from "../live.js";
import { mayRead, readableResources } from "../rights.js";
import { formatRelativeTime } from "../zones/wording.js";

/**
 * @typedef {object} Member
 * @property {number} node_id
 * @property {string} name
 * @property {string} state
 * @property {string} reason
 * @property {number} since_s
 * @property {boolean} is_partial
 */

export const TOP_PAGE = "#/queries";
export const LIVE_PAGE = "#/queries/live";

const MAX_CLIENT_NAMES = 1_000;

/** @type {Map<string, string>} */
const clientAddresses = new Map();

export const mayReadQueries = () => mayRead("queries") && readableResources("zone").length > 0;

/** @param {URLSearchParams} query */
export const selectionOf = (query) => ({
  zone: query.get("zone"),
  view: query.get("view"),
  node: query.get("node"),
});

/**
 * Name a member. Those on one machine may share a name, which then gets the ID too.
 * @param {Member} member
 * @param {Member[]} members
 */
export function distinctName(member, members) {
  const isShared = member.name && members.filter(({ name }) => name === member.name).length > 1;
  return isShared ? `${member.name} (${member.node_id})` : memberName(member);
}

/**
 * @param {import("../filters.js").Filters} filters
 * @returns {[string, HTMLInputElement][]}
 */
export function selectionControls(filters) {
  const status = /** @type {{members: Member[]} | null} */ (live.status);
  const nodes = status?.members.map((member) => [member.node_id, distinctName(member, status.members)]);
  return [
    ["Zone", filters.text("zone")],
    ["View", filters.text("view")],
    ["Node", nodes ? filters.choice("node", Object.fromEntries(nodes)) : filters.text("node")],
  ];
}

/** @param {Member[]} members */
export const countReporting = (members) => members.filter(({ state }) => state === "ok").length;

/**
 * Say which members' queries are missing. A member that doesn't serve DNS has none.
 * @param {Member[]} members
 */
export function missingMembers(members) {
  const serving = members.filter(({ state }) => state !== "no_dns");
  if (!serving.length) return emptyState("No selected member serves DNS");
  if (serving.every(({ state }) => state === "off")) {
    const setting = h("code", null, "dns_server.query_statistics");
    return emptyState("Query statistics are off", "To see queries here, turn on ", setting, ".");
  }
  return serving
    .filter((member) => member.state !== "ok" || member.is_partial)
    .map((member) => {
      const name = distinctName(member, members);
      if (!member.is_partial) return note(`The queries of ${name} are missing. `, toSentence(member.reason));
      const started = formatRelativeTime(member.since_s * 1_000);
      return note(`Any earlier queries to ${name} are missing. It started ${started}.`);
    });
}

/** @param {string} name */
const foldName = (name) => stripDot(name.trim()).toLowerCase();

/**
 * Note a client's name that a list shows, so that the filter can take it. The node filters only by address.
 * @param {string} name
 * @param {string} address
 */
export function rememberClient(name, address) {
  if (!name) return;
  clientAddresses.delete(foldName(name));
  clientAddresses.set(foldName(name), address);
  if (clientAddresses.size > MAX_CLIENT_NAMES) clientAddresses.delete([...clientAddresses.keys()][0]);
}

/**
 * Return the address of a client whose name a list has shown, and any other text unchanged.
 * @param {string} text
 */
export const clientAddress = (text) => clientAddresses.get(foldName(text)) ?? text;
