// The section of the Access page that gives permissions to single sign-on users and groups.

import { json, send } from "../api.js";
import { button, notify } from "../changes.js";
import { section } from "../cluster/access.js";
import { describeResource, permissionsField } from "../cluster/grants.js";
import { dialog, menuButton } from "../dialog.js";
import { emptyState, errorState, h, loadingState, note, show, table } from "../dom.js";
import { field, fieldError, input, labelledCheck, select } from "../form.js";
import { identity } from "../rights.js";
import { allZones } from "../zones/list.js";

const COLUMNS = [
  ["Name", "strong"],
  ["Type", "minor"],
  ["Permissions", "wrap"],
  ["Actions", "act"],
];
const PURPOSE = "People who sign in through a single sign-on proxy get these permissions.";
const SSO_OFF =
  "Single sign-on is off on this node. To turn it on, add an [sso] section to its configuration.";

const grantPath = (subject) => `/v1/grants/${encodeURIComponent(subject)}`;

/** Split a subject, such as "group:web", into its kind and its name. */
function parseSubject(subject) {
  const [, kind, name] = /^(\w+):(.*)$/.exec(subject);
  return { kind, name };
}

/** Warn users who are about to change a grant that applies to themselves. */
function ownAccessWarning(subject) {
  const { kind, name } = parseSubject(subject);
  const isOwn = identity.user && (kind === "user" ? [identity.name] : identity.user.groups).includes(name);
  return isOwn && h("p", null, "This also changes your own permissions.");
}

function describeAccess({ read, write, admin, warnings = [] }) {
  const lines = [
    admin && "Administrator",
    write.length && `Write: ${write.map(describeResource).join(", ")}`,
    read.length && `Read: ${read.map(describeResource).join(", ")}`,
    ...warnings.map((text) => `Warning: ${text}`),
  ];
  return lines.filter(Boolean).map((text) => h("p", null, text));
}

export function mount(root, { signal }) {
  const list = h("div", null, loadingState());
  const addButton = button("Grant access…", () => edit());
  let grants = [];
  show(root, section("Users and groups", PURPOSE, addButton, list));

  async function load() {
    try {
      const response = await json("/v1/grants", { signal });
      grants = response.grants;
      const rows = grants.map(cells);
      const content = rows.length ? table("Users and groups", COLUMNS, rows) : emptyState("No grants yet");
      show(list, content, !response.sso_enabled && note(SSO_OFF));
    } catch (error) {
      show(list, errorState("Could not load users and groups", error, load));
    }
  }

  function cells(grant) {
    const { kind, name } = parseSubject(grant.subject);
    const actions = [
      ["Edit…", () => edit(grant)],
      ["Revoke…", () => revoke(grant)],
    ];
    const properties = { class: "small", "aria-label": `Actions for ${kind} ${name}` };
    return [name, kind, describeAccess(grant), menuButton("Actions", actions, properties)];
  }

  /** Open a dialog that changes `grant` or, without one, adds a grant. */
  async function edit(grant) {
    const kind = select(["Group", "User"]);
    const name = input({ required: true });
    const permissions = await permissionsField(await allZones(signal), signal, {
      granted: grant,
      isForToken: false,
    });
    const resources = h("div", { hidden: grant?.admin ?? false }, permissions.content);
    const onchange = () => (resources.hidden = admin.checked);
    const admin = input({ type: "checkbox", checked: grant?.admin ?? false, onchange });
    const subjectFields = [
      field("Type", kind),
      field("Name", name, "Exactly as the proxy sends it, including upper and lower case."),
    ];
    const content = [
      grant ? ownAccessWarning(grant.subject) : subjectFields,
      labelledCheck("Administrator, with access to everything", admin),
      resources,
    ];
    const run = () => {
      const subject = grant?.subject ?? `${kind.value.toLowerCase()}:${name.value.trim()}`;
      if (!grant && grants.some((other) => other.subject === subject))
        throw fieldError(name, "This name already has a grant. Edit it instead");
      const { read, write } = admin.checked ? {} : permissions.getValue();
      return send("PUT", grantPath(subject), { read, write, admin: admin.checked }, { repeatable: true });
    };
    const title = grant ? `Permissions of ${parseSubject(grant.subject).name}` : "Grant access";
    const saved = await dialog(title, content, { action: "Save", run, signal });
    await load(); // Reload even after Cancel, because a failed request may have been applied.
    addButton.focus();
    if (saved) notify(`Saved the permissions of ${parseSubject(saved.subject).name}.`);
  }

  async function revoke({ subject }) {
    const { name } = parseSubject(subject);
    const run = () =>
      send("DELETE", grantPath(subject), undefined, { allowedStatuses: [404], repeatable: true });
    const content = [h("p", null, "These permissions end immediately."), ownAccessWarning(subject)];
    const options = { action: "Revoke", danger: true, run, signal };
    if (!(await dialog(`Revoke the grant of ${name}?`, content, options))) return;
    await load();
    addButton.focus();
    notify(`Revoked the grant of ${name}.`);
  }

  load();
}
