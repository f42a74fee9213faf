// Membership changes: adding, promoting and removing members, and transferring leadership.

import { json, send } from "../api.js";
import { attempt, notify } from "../changes.js";
import { dialog } from "../dialog.js";
import { badge, codeBlock, h, note } from "../dom.js";
import { formatDateTime } from "../format.js";
import { live } from "../live.js";

export const memberName = (member) => member.name || `node ${member.node_id}`;

async function changeMember(action, request, message, undo) {
  const status = await send("POST", `/v1/cluster/${action}`, request);
  notify(message, { undo });
  live.pollNow();
  return status;
}

export function transferLeadership(member) {
  const previousLeader = live.status.members.find((other) => other.node_id === live.status.leader_id);
  return changeMember(
    "transfer-leader",
    { node_id: member.node_id },
    `${memberName(member)} is now the leader.`,
    previousLeader && (() => transferLeadership(previousLeader)),
  );
}

export function promote(member) {
  return changeMember("promote", { node_id: member.node_id }, `${memberName(member)} is now a voter.`);
}

/** Show the join command, and wait until a new member appears. */
export function addMember(signal) {
  return attempt(async () => {
    const { ticket, expires_at_s: expiresS } = await json("/cluster-ticket?setup=true", { signal });
    const existingIds = live.status.members.map((member) => member.node_id);
    const finished = new AbortController();
    const dialogSignal = AbortSignal.any([signal, finished.signal]);
    live.subscribe(() => {
      const joined = live.status?.members.find((member) => !existingIds.includes(member.node_id));
      if (joined) {
        finished.abort();
        notify(`${memberName(joined)} has joined.`);
      }
    }, dialogSignal);
    const content = [
      codeBlock("Install Aspen on the new machine, then run as root:", `aspen setup --join ${ticket}`),
      note(
        "Keep the ticket secret. ",
        `Anyone who has it can join and get the admin token until ${formatDateTime(expiresS * 1_000)}.`,
      ),
      note(
        ["In a container, set ", h("code", null, "ASPEN_TICKET"), " to the ticket instead. "],
        ["That doesn’t copy the admin token, so set ", h("code", null, "ASPEN_ADMIN_TOKEN"), " too."],
      ),
      h("p", { role: "status" }, badge("off", "Waiting for the new member…")),
    ];
    await dialog("Add member", content, { signal: dialogSignal });
    finished.abort();
  });
}

/** Return true if the member is reachable and can write to its disk. */
const isOperational = (member) => member.reachable && !member.disk_fault;

/** Return true if the member keeps up with the cluster, and so counts for the failure tolerance. */
export const isCurrent = (member) => isOperational(member) && member.currency === "current";

/** Return two table cells for these members: the number of voters, and the failure tolerance. */
function voterSummary(members) {
  const voters = members.filter((member) => member.role === "voter");
  const unreachable = voters.filter((member) => !member.reachable).length;
  const tolerance = voters.filter(isCurrent).length - (Math.floor(voters.length / 2) + 1);
  const total = unreachable ? `${voters.length} (${unreachable} unreachable)` : `${voters.length}`;
  return [total, tolerance < 0 ? "no quorum" : tolerance];
}

export async function removeMember(member, signal) {
  const { members, node_id: localId, leader_id: leader } = live.status;
  const name = memberName(member);
  const current = voterSummary(members);
  const afterRemoval = voterSummary(members.filter((other) => other.node_id !== member.node_id));
  const line = (tag, cells) =>
    h(
      "tr",
      null,
      cells.map((cell, index) => h(index ? tag : "th", null, cell)),
    );
  const lines = ["Voters", "Failure tolerance"].map((label, index) => [
    label,
    current[index],
    afterRemoval[index],
  ]);
  const shutdown = member.reachable
    ? `${name} shuts down after a minute`
    : `If ${name} reconnects, it shuts down`;
  const points = [
    "No data is lost, because the other members have a full copy.",
    member.node_id === leader && "This member is the leader. Leadership is transferred first.",
    member.node_id === localId && "This member serves this page. Use another member’s dashboard afterwards.",
    `${shutdown}. To reuse the machine, empty its data directory and add it as a new member.`,
  ];
  const head = h(
    "thead",
    null,
    line("th", [h("span", { class: "hidden" }, "Property"), "Now", "After removal"]),
  );
  const content = [
    h(
      "table",
      { class: "compare" },
      head,
      h(
        "tbody",
        null,
        lines.map((cells) => line("td", cells)),
      ),
    ),
    h(
      "ul",
      { class: "points" },
      points.map((point) => point && h("li", null, point)),
    ),
  ];
  // The dialog shows the failure tolerance that remains, so it is the confirmation that `force` stands for.
  const run = () => changeMember("remove", { node_id: member.node_id, force: true }, `Removed ${name}.`);
  const status = await dialog(`Remove ${name} from the cluster?`, content, {
    action: `Remove ${name}`,
    danger: true,
    run,
    signal,
  });
  if (status?.references?.length) await showReferences(name, status.references, signal);
}

/** List what the removal of a member has left pointing to its addresses. */
function showReferences(name, references, signal) {
  const item = ({ kind, address, text }) =>
    h(
      "li",
      null,
      text,
      kind === "record" && [" ", h("a", { href: `#/search?q=${encodeURIComponent(address)}` }, "Show")],
    );
  return dialog(`What still points to ${name}`, h("ul", { class: "points" }, references.map(item)), {
    signal,
  });
}
