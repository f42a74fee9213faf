// The Members tab, which shows the problems, the members and the quorum. Its actions are in changes.js.

import { json } from "../api.js";
import { attempt, button, notify } from "../changes.js";
import { menuButton } from "../dialog.js";
import {
  aside,
  badge,
  download,
  emptyState,
  h,
  loadingState,
  note,
  redraw,
  rovingFocus,
  show,
  table,
  update,
} from "../dom.js";
import { pluralize, toSentence } from "../format.js";
import { live, metricValue } from "../live.js";
import { attentionList } from "../overview/attention.js";
import { badgeKind, clusterProblems, stopsChanges } from "../problems.js";
import { mayWrite } from "../rights.js";
import { addMember, isCurrent, memberName, promote, removeMember, transferLeadership } from "./changes.js";

const COLUMNS = [
  ["Name", "strong"],
  ["Status"],
  ["Role", "minor"],
  ["Address", "mono wrap"],
  ["Version", "minor"],
  ["Replication", "minor"],
  ["Actions", "act"],
];
const compareNatural = new Intl.Collator("en", { numeric: true }).compare;
const isMember = ({ members, node_id: localId }) => members.some((member) => member.node_id === localId);
const mayChange = () => mayWrite("admin") && isMember(live.status) && live.status.failure_tolerance >= 0;
const NON_MEMBER_HINT =
  "This node is not a member, so this list may be out of date. Use a member’s dashboard.";
const NO_QUORUM_HINT =
  "Membership changes also require a quorum. If the members are lost for good, restore the cluster from a backup.";

export function mount(root, { signal, buttons }) {
  const list = h("div", null, loadingState());
  const notes = h("div");
  show(root, attentionList(signal), list, notes);
  const addButton = button("Add member…", () => void addMember(signal), { hidden: true });
  const certificatesButton = button("Download certificates", () => void attempt(downloadCertificates), {
    hidden: true,
  });
  show(buttons, certificatesButton, addButton);
  const refresh = rovingFocus(list, "[aria-haspopup]");
  clusterProblems.subscribe(() => {
    const { status } = live;
    if (!status) return;
    addButton.hidden = !mayChange();
    certificatesButton.hidden = !status.members.some((member) => member.dashboard_https);
    const rows = status.members.map((member) => describeMember(member, status));
    rows.sort((a, b) => compareNatural(a.name, b.name));
    redraw(list, [rows, mayChange()], () =>
      rows.length
        ? table(
            "Members",
            COLUMNS,
            rows.map((member) => cells(member, signal)),
          )
        : emptyState(
            "This node has not joined a cluster",
            "To join, use “Add member” on the dashboard of an existing member.",
          ),
    );
    refresh();
    const isLeaderRemote = rows.some((member) => member.isLeader && !member.isLocal);
    update(
      notes,
      rows.length > 0 && (isMember(status) ? quorumNotes(status) : note(NON_MEMBER_HINT)),
      isLeaderRemote && note("Replication lag of other members is shown only on the leader’s dashboard."),
      !mayWrite("admin") && note("Read-only access. Changing members requires the admin token."),
    );
  }, signal);
}

async function downloadCertificates() {
  const { members } = await json("/v1/cluster/certificates");
  download([...new Set(members.map((member) => member.pem))].join(""), "aspen.crt");
  const missing = members.filter((member) => !member.pem).map(memberName);
  if (missing.length) notify(`The file has no certificate for ${missing.join(", ")}.`);
}

function describeMember(member, status) {
  const isLocal = status.node_id === member.node_id;
  const isLeader = status.leader_id === member.node_id;
  const lag = memberLag(member, status);
  const isOlder = status.members.some((other) => compareNatural(member.version, other.version) < 0);
  const health = memberHealth(member);
  return { ...member, name: memberName(member), isLocal, isLeader, lag, isOlder, health };
}

/** Return the number of entries that a member lacks, "unknown", or null if only the leader could tell. */
function memberLag({ node_id: nodeId }, status) {
  // Without a leader, a node can't know what the others have committed.
  if (nodeId === status.node_id)
    return status.leader_id ? Math.max(0, status.commit_index - status.applied_index) : "unknown";
  if (status.leader_id !== status.node_id) return null;
  const isPeer = ({ peer }) => peer === String(nodeId);
  return metricValue(live.metrics, "aspen_raft_peer_lag_entries", isPeer) ?? "unknown";
}

/** Sum up a member's entries in the list of problems, as the arguments of a badge. */
function memberHealth(member) {
  const { list } = clusterProblems;
  if (!list) return ["off", "unknown"];
  const isAmong = (members) => members.some(({ node_id: nodeId }) => nodeId === member.node_id);
  const [worst, ...others] = list.problems.filter(({ members }) => isAmong(members));
  if (worst) {
    // A lost quorum stands in for the problems of the members that have caused it.
    const isDown = ["no_quorum", "member_unreachable"].includes(worst.code);
    const label = isDown ? "down" : worst.code.replace(/^member_/, "").replaceAll("_", " ");
    return [badgeKind(worst), others.length ? `${label}, and ${others.length} more` : label];
  }
  if (!isMember(live.status)) return ["off", "not checked"];
  return [list.problems.some(stopsChanges) ? "off" : "well", "up"];
}

function roleLabel({ isLeader, role }) {
  if (isLeader) return "Leader";
  return role === "voter" ? "Voter" : "Learner";
}

function replicationLabel({ lag, reachable, currency }) {
  if (lag === "unknown") return lag;
  if (lag) return `${pluralize(lag, "entry", "entries")} behind`;
  return lag === 0 && reachable && currency === "current" && "up to date";
}

function cells(member, signal) {
  const { name, reachable, isLeader, isLocal } = member;
  const isVoter = member.role === "voter";
  const isLastVoter = isVoter && live.status.members.filter(({ role }) => role === "voter").length === 1;
  const isInSync = isCurrent(member) && !member.diverged;
  const items = [
    isInSync && isVoter && !isLeader && ["Make leader", () => transferLeadership(member)],
    isInSync && !isVoter && ["Promote to voter", () => promote(member)],
    !isLastVoter && ["Remove…", () => removeMember(member, signal)],
  ];
  const properties = { class: "small", "aria-label": `Actions for ${name}`, "data-key": member.node_id };
  const dashboard = member.dashboard_https || member.dashboard;
  return [
    !isLocal && reachable && dashboard ? h("a", { href: `${dashboard}#/cluster` }, name) : name,
    badge(...member.health),
    [roleLabel(member), isLocal && aside("(this node)")],
    member.addresses.join(" "),
    [
      member.version || "unknown",
      member.version !== "" && member.isOlder && h("b", { class: "warn" }, " outdated"),
    ],
    replicationLabel(member),
    mayChange() && menuButton("Actions", items, properties),
  ];
}

function quorumNotes({ failure_tolerance: tolerance, quorum_summary: summary, replacement }) {
  return [
    note(tolerance < 0 ? NO_QUORUM_HINT : toSentence(summary)),
    replacement && note(toSentence(replacement.message)),
  ];
}
