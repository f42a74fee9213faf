// The members of the cluster: how they are, and whether writes are possible. changes.js changes them.

import { button } from "../changes.js";
import { menuButton } from "../dialog.js";
import { aside, badge, empty, h, loading, note, redraw, roving, show, table, update } from "../dom.js";
import { counted, sentence } from "../format.js";
import { live, value } from "../live.js";
import { mayWrite } from "../rights.js";
import { add, lead, nameOf, promote, remove, works } from "./changes.js";

const COLUMNS = [
  ["Name", "strong"],
  ["State"],
  ["Role", "minor"],
  ["Address", "mono wrap"],
  ["Version", "minor"],
  ["Its copy", "minor"],
  ["Change", "act"],
];
const byNumbers = new Intl.Collator("en", { numeric: true }).compare;
const isMember = ({ members, node_id: own }) => members.some((member) => member.node_id === own);
const mayChange = () => mayWrite("admin") && isMember(live.status) && live.status.losses_borne >= 0;
const OUTSIDE = "Use the dashboard of a member. The list below may be old.";

export function mount(root, { signal, buttons }) {
  const [outlook, list, notes] = [h("div"), h("div", null, loading()), h("div")];
  show(root, outlook, list, notes);
  const adding = button("Add a member…", () => void add(signal), { hidden: true });
  show(buttons, adding);
  const refresh = roving(list, "[aria-haspopup]");
  live.follow(() => {
    const { status, health } = live;
    if (!status) return;
    adding.hidden = !mayChange();
    const shown = status.members.map((member) => facts(member, status));
    shown.sort((one, other) => byNumbers(one.name, other.name));
    const outside = h("p", { class: "outlook" }, badge("bad", "This node is not a member."), " ", OUTSIDE);
    update(outlook, shown.length > 0 && (isMember(status) ? prospects(status, health) : outside));
    redraw(list, [shown, mayChange()], () =>
      shown.length
        ? table(
            "Members",
            COLUMNS,
            shown.map((member) => cells(member, signal)),
          )
        : empty(
            "This node belongs to no cluster yet",
            "“Add a member” on a member’s dashboard lets it join.",
          ),
    );
    refresh();
    const isElsewhere = shown.some((member) => member.leads && !member.isOwn);
    update(
      notes,
      isElsewhere && note("Only the leader knows how far behind the others are: its dashboard shows it."),
      !mayWrite("admin") && note("You may see the members. Changing them needs the admin token."),
    );
  }, signal);
}

function facts(member, status) {
  const [isOwn, leads] = [status.node_id, status.leader_id].map((id) => id === member.node_id);
  const lag = isOwn
    ? Math.max(0, status.commit_index - status.applied_index)
    : value(live.metrics, "aspen_raft_peer_lag_entries", ({ peer }) => peer === String(member.node_id));
  const isOlder = status.members.some((other) => byNumbers(member.version, other.version) < 0);
  const health = healthOf(member, isOwn, status);
  return { ...member, name: nameOf(member), isOwn, leads, lag, isOlder, health };
}

const isHealthy = (member) => works(member) && !member.diverged;

function healthOf(member, isOwn, status) {
  if (member.disk_fault) return ["bad", `disk ${member.disk_fault}`];
  if (!member.heard) return ["bad", "silent"];
  if (member.diverged) return ["bad", "diverged"];
  return isOwn ? ownHealth(ownChecks(live.health, status.members)) : ["well", "healthy"];
}

/** The health checks, except those that only repeat what the members' rows show. */
function ownChecks(health, members) {
  const shownInRows = members.some((member) => member.diverged) ? ["members", "state"] : ["members"];
  return health.checks.filter(({ name }) => !shownInRows.includes(name));
}

function ownHealth(checks) {
  const states = checks.map(({ status }) => status);
  if (states.includes("unhealthy")) return ["bad", "unhealthy"];
  return states.includes("degraded") ? ["warn", "degraded"] : ["well", "healthy"];
}

function cells(member, signal) {
  const { name, heard, leads, isOwn, lag } = member;
  const votes = member.role === "voter";
  const isLast = votes && live.status.members.filter(({ role }) => role === "voter").length === 1;
  const items = [
    isHealthy(member) && votes && !leads && ["Let it lead", () => lead(member)],
    isHealthy(member) && !votes && ["Give it a vote", () => promote(member)],
    !isLast && ["Remove…", () => remove(member, signal)],
  ];
  const properties = { class: "small", "aria-label": `Change ${name}`, "data-key": member.node_id };
  return [
    !isOwn && heard && member.dashboard ? h("a", { href: `${member.dashboard}#/cluster` }, name) : name,
    badge(...member.health),
    [leads ? "leads" : votes ? "votes" : "has no vote (learner)", isOwn && aside("this page")],
    member.addresses.join(" "),
    [
      member.version || "unknown",
      member.version !== "" && member.isOlder && h("b", { class: "warn" }, " older"),
    ],
    lag ? `${counted(lag, "change")} behind` : lag === 0 && heard && "up to date",
    mayChange() && menuButton("Change", items, properties),
  ];
}

/** Which members have failed, and what another failure would mean; then this node's own problems. */
function prospects({ members, losses_borne: spare, leader_id: leader, outlook, replacement }, health) {
  const silent = members.filter((member) => !member.heard).map(nameOf);
  const others = members.filter(isHealthy).length;
  const failures = members
    .filter((member) => member.disk_fault)
    .map((member) => `The disk of ${nameOf(member)} is ${member.disk_fault}.`);
  for (const member of members.filter(({ diverged }) => diverged))
    failures.push(`The data of ${nameOf(member)} differs from that of the majority.`);
  if (silent.length) failures.unshift(`${silent.join(", ")} ${silent.length === 1 ? "is" : "are"} silent.`);
  let first = others === 1 ? "This node is the only member." : `All ${others} members work.`;
  let rest = "";
  if (failures.length) {
    first = failures.join(" ");
    if (spare >= 0) rest = `The other ${others === 1 ? "member does" : `${others} members do`} all the work.`;
    if (members.some(({ diverged }) => diverged)) rest = "Remove that member and join it as a new node.";
  }
  const kind = spare < 0 || !leader ? "bad" : failures.length ? "warn" : "well";
  const wrong = ownChecks(health, members).filter(({ status }) => status !== "healthy");
  return h(
    "div",
    { class: "outlook" },
    h("p", null, badge(kind, h("strong", null, first)), ` ${rest} ${sentence(outlook)}`),
    spare < 0 &&
      h(
        "p",
        null,
        "Members can’t be changed either. Start silent ones again and repair failed disks. If they are lost for good, see “Backup” in the manual.",
      ),
    replacement && h("p", null, sentence(replacement.says)),
    wrong.map(({ reason }) => h("p", null, badge("warn", sentence(reason)))),
  );
}
