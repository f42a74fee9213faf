// The page of a service with health-checked addresses: the state of each address, the verdict of each voter,
// the check's settings, and recent changes. Only administrators may read it.

import { json } from "../api.js";
import { button } from "../changes.js";
import { keepCurrent } from "../current.js";
import {
  aside,
  badge,
  breadcrumbs,
  detailList,
  emptyState,
  h,
  heading,
  loadingState,
  note,
  redraw,
  show,
  table,
} from "../dom.js";
import { formatDateTime, pluralize, visibleText } from "../format.js";
import { live } from "../live.js";
import { zonePage } from "../zones/hosts.js";
import { serviceWarnings } from "../zones/overdue.js";
import { callout } from "../zones/wording.js";
import {
  checkRoute,
  describeCheck,
  describeFailoverTime,
  displayName,
  editCheck,
  endCheck,
} from "./check_changes.js";

const BADGES = { passing: "well", failing: "bad", abstaining: "warn", pending: "off", unknown: "off" };
const MODES = {
  pending: ["off", "waiting for results"],
  primary: ["well", "serving primary addresses"],
  backup: ["warn", "failed over to the backup"],
  all_failing: ["bad", "nothing passes"],
};
const CHANGE_COLUMNS = [
  ["Address", "mono"],
  ["State"],
  ["In DNS", "named"],
  ["Time", "minor"],
  ["Reason", "wrap"],
];

const stateBadge = (state) => badge(BADGES[state], state);

/** Format a time of today without its date. */
function formatTime(ms) {
  const [today] = formatDateTime(Date.now()).split(" ");
  return formatDateTime(ms).replace(`${today} `, "");
}

/** Name a voter by its ID, because members on one machine have the same name. */
function voterName(id) {
  const name = live.status?.members.find(({ node_id }) => node_id === id)?.name;
  return name ? `Node ${id} (${name})` : `Node ${id}`;
}

function presence({ in_dns, drained, backup, state }) {
  if (in_dns) return h("strong", null, "yes");
  if (drained) return "no, drained";
  return backup && state === "passing" ? "no, on standby" : "no";
}

function addressTable({ addresses, voters }) {
  const voterColumns = voters.map((id) => [voterName(id), "named vote"]);
  const columns = [["Address", "mono"], ["State"], ["In DNS", "named"], ["Since", "named"], ...voterColumns];
  const verdict = (vote) => [
    badge(BADGES[vote.verdict], vote.verdict === "unknown" ? "no result" : vote.verdict),
    vote.output !== "" && [" ", h("span", { class: "output" }, visibleText(vote.output))],
  ];
  const cells = (item) => [
    [item.address, item.backup && aside("backup")],
    stateBadge(item.state),
    presence(item),
    item.since_ms ? formatTime(item.since_ms) : null,
    ...voters.map((id) => verdict(item.votes.find(({ node_id }) => node_id === id))),
  ];
  return table("Checked addresses", columns, addresses.map(cells), { class: "verdicts" });
}

function changeTable({ changes }) {
  if (!changes.length) return emptyState("No changes yet");
  const cells = ({ at_ms, address, state, in_dns, reason }) => [
    address,
    stateBadge(state),
    in_dns ? "yes" : "no",
    formatTime(at_ms),
    visibleText(reason) || null,
  ];
  return table("Recent changes", CHANGE_COLUMNS, changes.map(cells), { class: "verdicts" });
}

/** Explain why the service isn't served by passing primary addresses, or why it can't fail over. */
function warnings({ mode, addresses, voters }) {
  const isServed = addresses.some(({ in_dns }) => in_dns);
  const countVerdicts = ({ votes }) =>
    votes.filter(({ verdict }) => ["passing", "failing"].includes(verdict)).length;
  const isUndecidable =
    mode !== "pending" && addresses.some((item) => 2 * countVerdicts(item) <= voters.length);
  const allFailingEffect = isServed
    ? "All primary addresses are served, in case the check itself is wrong."
    : "The service has no addresses until one passes.";
  return [
    mode === "all_failing" && callout("bad", "No address passes.", allFailingEffect),
    isUndecidable &&
      callout("warn", "Too few voters have a result.", "An address keeps its state until a majority agrees."),
  ];
}

function settings(status) {
  const { config, aliases, names } = status;
  const aliasLink = ({ zone, name }) => {
    const href = zonePage(zone, `?q=${encodeURIComponent(name)}`);
    return h("div", null, h("a", { href, "data-key": name }, displayName(name)));
  };
  const nameList = [aliases.map(aliasLink), names.map((name) => h("div", null, displayName(name)))];
  return [detailList([["Names", nameList], ...describeCheck(config)]), note(describeFailoverTime(status))];
}

function render(status) {
  const voters = pluralize(status.voters.length, "voter");
  const quorum = Math.floor(status.voters.length / 2) + 1;
  return [
    warnings(status),
    addressTable(status),
    status.voters.length > 1 && note(`An address changes its state when ${quorum} of the ${voters} agree.`),
    h("div", { class: "check-details" }, [
      h("section", null, h("h2", null, "Recent changes"), changeTable(status)),
      h("section", null, h("h2", null, "Health check"), settings(status)),
    ]),
  ];
}

export function mount(root, { signal, go, rest: service }) {
  const head = heading(service);
  const state = head.querySelector(".state");
  const actions = head.querySelector(".buttons");
  const body = h("div", null, loadingState());
  let status = null;
  const overdue = serviceWarnings(() => status?.aliases ?? [], signal);
  show(root, breadcrumbs(["Services", "#/services"]), head, overdue, body);

  const edit = async () => {
    if (await editCheck(await json(checkRoute(service), { signal }), signal)) await load();
  };
  const end = async () => {
    if (await endCheck(service, signal)) go("#/services");
  };
  const buttons = [button("Edit…", edit), button("End check…", end)];
  const instancesLink = h("a", { href: `#/services?q=${service}` }, "Show its instances");

  const read = () => json(`${checkRoute(service)}?consistency=stale`, { signal, allowedStatuses: [404] });
  const load = keepCurrent(body, { what: "the health check", read, draw, signal });

  function draw(response) {
    status = response.config ? response : null;
    redraw(state, status?.mode ?? null, () => status && badge(...MODES[status.mode]));
    redraw(actions, status !== null, () => status && buttons);
    redraw(body, [status, status?.voters.map(voterName)], () =>
      status ? render(status) : emptyState("This service has no health check", instancesLink),
    );
  }
}
