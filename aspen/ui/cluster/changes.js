// Changes of the members: add one, let one lead or vote, remove one.

import { json, send } from "../api.js";
import { attempt, tell } from "../changes.js";
import { dialog } from "../dialog.js";
import { badge, command, h, loading, note, show } from "../dom.js";
import { counted, moment } from "../format.js";
import { live } from "../live.js";
import { find } from "../search.js";
import { withoutPort } from "../zones/hosts.js";

export const nameOf = (member) => member.name || `node ${member.node_id}`;

async function change(action, member, done, undo) {
  await send("POST", `/v1/cluster/${action}`, { node_id: member.node_id });
  tell(done, { undo });
  live.now();
}

export function lead(member) {
  const before = live.status.members.find((each) => each.node_id === live.status.leader_id);
  return change("transfer-leader", member, `${nameOf(member)} leads now.`, before && (() => lead(before)));
}

export function promote(member) {
  return change("promote", member, `${nameOf(member)} has a vote now.`);
}

/** Shows the command that joins, and waits until a new member appears. */
export function add(signal) {
  return attempt(async () => {
    const { ticket, expires_at_s: until } = await json("/cluster-ticket?signed=true", { signal });
    const known = live.status.members.map((member) => member.node_id);
    const over = new AbortController();
    const ended = AbortSignal.any([signal, over.signal]);
    live.follow(() => {
      const joined = live.status?.members.find((member) => !known.includes(member.node_id));
      if (joined) (over.abort(), tell(`${nameOf(joined)} has joined.`));
    }, ended);
    const content = [
      command("Install Aspen on the new machine, and run this there:", `aspen cluster join ${ticket}`),
      note(`Keep it secret: until ${moment(until * 1_000)}, whoever has it can join and read everything.`),
      note("To let it answer DNS for other machines, add ", h("code", null, "--host"), " and its address."),
      h("p", { role: "status" }, badge("off", "Waiting for the new member…")),
    ];
    await dialog("Add a member", content, { signal: ended });
    over.abort();
  });
}

/** Whether a member is reachable and can write to its disk. */
export const works = (member) => member.heard && !member.disk_fault;

/** The voters among these members, and how many more of them may fail. */
function votes(members) {
  const voters = members.filter((member) => member.role === "voter");
  const silent = voters.filter((member) => !member.heard).length;
  const spare = voters.filter(works).length - (Math.floor(voters.length / 2) + 1);
  return [`${voters.length}${silent ? `, ${silent} silent` : ""}`, spare < 0 ? "none: writes stop" : spare];
}

export function remove(member, signal) {
  const { members, node_id: own, leader_id: leader } = live.status;
  const name = nameOf(member);
  const [now, then] = [members, members.filter((each) => each.node_id !== member.node_id)].map(votes);
  const line = (tag, cells) =>
    h(
      "tr",
      null,
      cells.map((cell, at) => h(at ? tag : "th", null, cell)),
    );
  const lines = ["Members with a vote", "Further failures it can take"].map((what, at) => [
    what,
    now[at],
    then[at],
  ]);
  const zones = h("li", null, loading());
  const points = [
    "No data is lost: the other members have all of it.",
    member.node_id === leader && "It leads now. Another member takes over first.",
    member.node_id === own && "It serves this page. Afterwards, use the dashboard of another member.",
    `${member.heard ? `${name} stops after a minute` : `If ${name} comes back, it stops`}. To use the machine again, empty its data directory and add it as a new member.`,
  ];
  const head = h("thead", null, line("th", [h("span", { class: "hidden" }, "What"), "Now", "Afterwards"]));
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
  servedBy(member, signal).then(
    (text) => show(zones, text),
    (error) => show(zones, `It isn’t known whether zones name it as their name server: ${error.message}.`),
  );
  const run = () => change("remove", member, `${name} was removed.`);
  return dialog(`Remove ${name} from the cluster?`, content, {
    action: `Remove ${name}`,
    danger: true,
    run,
    signal,
  });
}

/** Says which zones have an NS record for the member's name, or for a name with one of its addresses. */
async function servedBy(member, signal) {
  let isWhole = true;
  const records = async (texts, ...types) => {
    const answers = await Promise.all([...new Set(texts)].map((text) => find(text, signal)));
    isWhole &&= !answers.some(({ stopped }) => stopped.includes("zones"));
    return answers
      .flatMap(({ hits }) => hits)
      .filter(({ kind, type }) => kind === "record" && types.includes(type));
  };
  const hosts = member.addresses.map(withoutPort);
  const owners = (await records(hosts, "A", "AAAA")).map((hit) => hit.name);
  const names = [
    ...owners,
    ...[member.name, ...hosts].filter((name) => /[a-z]/i.test(name)).map((name) => `${name}.`),
  ];
  const named = (await records(names, "NS")).filter((hit) =>
    names.some((name) => hit.value.startsWith(name)),
  );
  const zones = [...new Set(named.map((hit) => hit.within))];
  if (!zones.length)
    return isWhole ? "No zone names it as a name server." : "Not all zones could be searched for it.";
  const many = `${isWhole ? "" : "At least "}${counted(zones.length, "zone still names", "zones still name")}`;
  const link = h("a", { href: `#/search?q=${encodeURIComponent(named[0].value)}` }, "Show them");
  return [h("span", { class: "warn" }, `${many} ${nameOf(member)} as a name server. `), link];
}
