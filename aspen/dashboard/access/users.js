// The section of the Access page that gives permissions to single sign-on users and groups.

import { json } from "../api.js";
import { button, notify } from "../changes.js";
import { section } from "../cluster/access.js";
import { describeResource, PERMISSION_LABELS, permissionsField, sortedPermissions } from "../cluster/grants.js";
import { keepCurrent } from "../current.js";
import { dialog, menuButton } from "../dialog.js";
import { emptyState, h, loadingState, note, redraw, show, table } from "../dom.js";
import { field, fieldError, input, labelledCheck, select } from "../form.js";
import { identity } from "../rights.js";
import { save } from "../save.js";
import { allZones } from "../zones/all.js";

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
const accessOf = (grant) => ({ ...sortedPermissions(grant), admin: Boolean(grant.admin) });

/** Change the access of a user or group from `seen` to `edited`. See `save`. */
function saveGrant(subject, seen, edited) {
  const read = async () => {
    const grant = (await json("/v1/grants")).grants.find((each) => each.subject === subject);
    return grant && accessOf(grant);
  };
  const labels = { ...PERMISSION_LABELS, admin: "Administrator" };
  return save({ kind: "grant", name: subject, read, labels }, seen, edited, (send, changes, current) =>
    edited
      ? send("PUT", grantPath(subject), { ...current, ...changes }, { repeatable: true })
      : send("DELETE", grantPath(subject), undefined, { allowedStatuses: [404], repeatable: true }),
  );
}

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
  show(root, section("Users and groups", PURPOSE, addButton, list));

  const read = () => json("/v1/grants", { signal });
  const load = keepCurrent(list, { what: "users and groups", read, draw, signal });

  function draw({ grants, sso_enabled: isSsoEnabled }) {
    redraw(list, [grants, isSsoEnabled], () => [
      grants.length ? table("Users and groups", COLUMNS, grants.map(cells)) : emptyState("No grants yet"),
      !isSsoEnabled && note(SSO_OFF),
    ]);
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
      const edited = accessOf(admin.checked ? { admin: true } : permissions.getValue());
      return saveGrant(subject, grant ? accessOf(grant) : null, edited).catch((error) => {
        throw error.code === "exists" ? fieldError(name, "This name already has a grant. Edit it instead") : error;
      });
    };
    const title = grant ? `Permissions of ${parseSubject(grant.subject).name}` : "Grant access";
    const saved = await dialog(title, content, { action: "Save", run, signal });
    if (!saved) return;
    await load();
    addButton.focus();
    notify(`Saved the permissions of ${parseSubject(saved.subject).name}.`);
  }

  async function revoke(grant) {
    const { subject } = grant;
    const { name } = parseSubject(subject);
    const run = () => saveGrant(subject, accessOf(grant), null);
    const content = [h("p", null, "These permissions end immediately."), ownAccessWarning(subject)];
    const options = { action: "Revoke", danger: true, run, signal };
    if (!(await dialog(`Revoke the grant of ${name}?`, content, options))) return;
    await load();
    addButton.focus();
    notify(`Revoked the grant of ${name}.`);
  }
}
