// Membership changes: adding, promoting and removing members, and transferring leadership.

import { json, send } from "../api.js";
import { attempt, notify } from "../changes.js";
import { dialog } from "../dialog.js";
import { badge, codeBlock, h, loadingState, note, show } from "../dom.js";
import { formatDateTime, pluralize } from "../format.js";
import { live } from "../live.js";
import { search } from "../search.js";
import { withoutPort } from "../zones/hosts.js";

export const memberName = (member) => member.name || `node ${member.node_id}`;

async function changeMember(action, request, message, undo) {
  await send("POST", `/v1/cluster/${action}`, request);
  notify(message, { undo });
  live.pollNow();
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
      note("In a container, set ", h("code", null, "ASPEN_TICKET"), " to the ticket instead."),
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

export function removeMember(member, signal) {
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
  const zones = h("li", null, loadingState());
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
      zones,
    ),
  ];
  describeNsReferences(member, signal).then(
    (text) => show(zones, text),
    (error) => show(zones, `Could not check whether NS records point to this member: ${error.message}.`),
  );
  // The dialog shows the failure tolerance that remains, so it is the confirmation that `force` stands for.
  const run = () => changeMember("remove", { node_id: member.node_id, force: true }, `Removed ${name}.`);
  return dialog(`Remove ${name} from the cluster?`, content, {
    action: `Remove ${name}`,
    danger: true,
    run,
    signal,
  });
}

/** Report the zones with an NS record that points to the member, by name or through one of its addresses. */
async function describeNsReferences(member, signal) {
  let isComplete = true;
  const findRecords = async (texts, ...types) => {
    const answers = await Promise.all([...new Set(texts)].map((text) => search(text, signal)));
    isComplete &&= !answers.some(({ stopped }) => stopped.includes("zones"));
    return answers
      .flatMap(({ hits }) => hits)
      .filter(({ kind, type }) => kind === "record" && types.includes(type));
  };
  const hosts = member.addresses.map(withoutPort);
  const owners = (await findRecords(hosts, "A", "AAAA")).map((hit) => hit.name);
  const names = [
    ...owners,
    ...[member.name, ...hosts].filter((name) => /[a-z]/i.test(name)).map((name) => `${name}.`),
  ];
  const nsRecords = (await findRecords(names, "NS")).filter((hit) =>
    names.some((name) => hit.value.startsWith(name)),
  );
  const zones = [...new Set(nsRecords.map((hit) => hit.within))];
  if (!zones.length)
    return isComplete
      ? "No NS record points to this member."
      : "Could not check the NS records of all zones.";
  const zoneCount = pluralize(zones.length, "zone still lists", "zones still list");
  const subject = isComplete ? zoneCount : `At least ${zoneCount}`;
  const link = h("a", { href: `#/search?q=${encodeURIComponent(nsRecords[0].value)}` }, "Show records");
  return [h("span", { class: "warn" }, `${subject} ${memberName(member)} as a name server. `), link];
}
