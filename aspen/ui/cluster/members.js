// The Members tab, which shows each member's health and the quorum. Its actions are in changes.js.

import { button } from "../changes.js";
import { menuButton } from "../dialog.js";
import {
  aside,
  badge,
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
import { mayWrite } from "../rights.js";
import {
  addMember,
  isCurrent,
  isOperational,
  memberName,
  promote,
  removeMember,
  transferLeadership,
} from "./changes.js";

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
const NON_MEMBER_HINT = "Use a member’s dashboard instead. The list below may be out of date.";
const NO_QUORUM_HINT =
  "Membership changes also require a quorum. Restart unreachable members and repair failed disks. " +
  "If they are permanently lost, restore the cluster from a backup.";

export function mount(root, { signal, buttons }) {
  const summary = h("div");
  const list = h("div", null, loadingState());
  const notes = h("div");
  show(root, summary, list, notes);
  const addButton = button("Add member…", () => void addMember(signal), { hidden: true });
  show(buttons, addButton);
  const refresh = rovingFocus(list, "[aria-haspopup]");
  live.subscribe(() => {
    const { status, health } = live;
    if (!status) return;
    addButton.hidden = !mayChange();
    const rows = status.members.map((member) => describeMember(member, status));
    rows.sort((a, b) => compareNatural(a.name, b.name));
    const nonMemberNotice = h(
      "p",
      { class: "callout" },
      badge("bad", "This node is not a member."),
      " ",
      NON_MEMBER_HINT,
    );
    update(summary, rows.length > 0 && (isMember(status) ? clusterSummary(status, health) : nonMemberNotice));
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
      isLeaderRemote && note("Replication lag of other members is shown only on the leader’s dashboard."),
      !mayWrite("admin") && note("Read-only access. Changing members requires the admin token."),
    );
  }, signal);
}

function describeMember(member, status) {
  const isLocal = status.node_id === member.node_id;
  const isLeader = status.leader_id === member.node_id;
  const lag = memberLag(member, status);
  const isOlder = status.members.some((other) => compareNatural(member.version, other.version) < 0);
  const health = memberHealth(member, isLocal, status);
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

const isHealthy = (member) => isCurrent(member) && !member.diverged;
const isStalled = (member) => isOperational(member) && !isCurrent(member);

function memberHealth(member, isLocal, status) {
  if (member.disk_fault) return ["bad", `disk ${member.disk_fault}`];
  if (!member.reachable) return ["bad", "unreachable"];
  if (member.diverged) return ["bad", "diverged"];
  if (isStalled(member) && !isLocal) return ["warn", member.currency.replace("_", " ")];
  return isLocal ? localHealth(localChecks(live.health, status.members)) : ["well", "healthy"];
}

/** Return this node's health checks, except those that repeat what the table already shows. */
function localChecks(health, members) {
  const shownInRows = members.some((member) => member.diverged) ? ["members", "state"] : ["members"];
  return health.checks.filter(({ name }) => !shownInRows.includes(name));
}

function localHealth(checks) {
  const states = checks.map(({ status }) => status);
  if (states.includes("unhealthy")) return ["bad", "unhealthy"];
  return states.includes("degraded") ? ["warn", "degraded"] : ["well", "healthy"];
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
  const items = [
    isHealthy(member) && isVoter && !isLeader && ["Make leader", () => transferLeadership(member)],
    isHealthy(member) && !isVoter && ["Promote to voter", () => promote(member)],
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

/** Summarize the failed members, the failure tolerance, and this node's failing health checks. */
function clusterSummary(
  { members, failure_tolerance: tolerance, leader_id: leader, quorum_summary: summary, replacement },
  health,
) {
  const unreachable = members.filter((member) => !member.reachable).map(memberName);
  const healthyCount = members.filter(isHealthy).length;
  const failures = members
    .filter((member) => member.disk_fault)
    .map((member) => `The disk of ${memberName(member)} is ${member.disk_fault}.`);
  for (const member of members.filter(({ diverged }) => diverged))
    failures.push(`The data of ${memberName(member)} has diverged from the majority.`);
  // Without a leader, no member is current, and the unreachable ones are the cause.
  if (leader || !unreachable.length)
    failures.push(...members.filter(isStalled).map((member) => `${memberName(member)} is not current.`));
  if (unreachable.length)
    failures.unshift(`${unreachable.join(", ")} ${unreachable.length === 1 ? "is" : "are"} unreachable.`);
  let headline =
    healthyCount === 1 ? "This node is the only member." : `All ${healthyCount} members are healthy.`;
  let advice = "";
  if (failures.length) {
    headline = failures.join(" ");
    if (tolerance >= 0) advice = `${pluralize(healthyCount, "member is", "members are")} healthy.`;
    if (members.some(({ diverged }) => diverged)) advice = "Remove that member and rejoin it as a new node.";
  }
  let kind = failures.length ? "warn" : "well";
  if (tolerance < 0 || !leader) kind = "bad";
  const failingChecks = localChecks(health, members).filter(({ status }) => status !== "healthy");
  return h(
    "div",
    { class: "callout" },
    h("p", null, badge(kind, h("strong", null, headline)), ` ${advice} ${toSentence(summary)}`),
    tolerance < 0 && h("p", null, NO_QUORUM_HINT),
    replacement && h("p", null, toSentence(replacement.message)),
    failingChecks.map(({ reason }) => h("p", null, badge("warn", toSentence(reason)))),
  );
}
