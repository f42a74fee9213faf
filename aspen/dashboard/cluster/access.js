// The sections of the Access page that manage API tokens and TSIG keys.

import { json, send } from "../api.js";
import { attempt, button, notify } from "../changes.js";
import { keepCurrent } from "../current.js";
import { dialog } from "../dialog.js";
import {
  badge,
  codeBlock,
  emptyState,
  h,
  loadingState,
  note,
  redraw,
  rovingFocus,
  show,
  table,
} from "../dom.js";
import { field, fieldError, input, select } from "../form.js";
import { formatDateTime, stripDot } from "../format.js";
import { conflictError, fingerprintOf, save, sendIf } from "../save.js";
import { NODE_URL } from "../session.js";
import { allZones, usesKey } from "../zones/all.js";
import {
  describeResource,
  PERMISSION_LABELS,
  permissionsField,
  recordRulesField,
  sortedPermissions,
} from "./grants.js";

const TOKEN_COLUMNS = [
  ["Token", "strong"],
  ["Permissions", "wrap"],
  ["Expires", "named"],
  ["Actions", "act"],
];
const TSIG_COLUMNS = [
  ["Key", "strong"],
  ["Used by", "wrap"],
  ["Algorithm", "minor"],
  ["Actions", "act"],
];
const ALGORITHMS = ["sha256", "sha384", "sha512", "sha224", "sha1", "md5"].map((hash) => `hmac-${hash}`);
const EXPIRY_DAYS = { Never: 0, "In 1 day": 1, "In 30 days": 30, "In 90 days": 90, "In 1 year": 365 };
/** The list of TSIG keys reads all zones. */
const KEYS_REFRESH_MS = 10_000;

const expiryText = (expiresS) => (expiresS ? formatDateTime(expiresS * 1_000).slice(0, -3) : "never");
const withExpiry = (token) => ({ ...token, isExpired: token.expires_s > 0 && token.expires_s * 1_000 < Date.now() });

function tokenFields(token) {
  return { ...sortedPermissions(token), only: token.only ?? [], expires: expiryText(token.expires_s) };
}

/** Describe a token for `save`. */
function tokenSubject(name) {
  const read = async () => {
    const token = (await json("/v1/tokens")).tokens.find((each) => each.name === name);
    return token && tokenFields(token);
  };
  return { kind: "token", name, read, labels: { ...PERMISSION_LABELS, expires: "Expires" } };
}

async function readKeys(signal) {
  const [{ keys }, zones] = await Promise.all([json("/v1/tsig-keys", { signal }), allZones(signal)]);
  return keys.map(({ name, algorithm, only }) => {
    const users = zones.filter((zone) => usesKey(zone, stripDot(name))).map((zone) => stripDot(zone.name));
    return { name, algorithm, only, users };
  });
}

/** Describe a TSIG key for `save`. */
function keySubject(name) {
  const read = async () => (await readKeys()).find((key) => key.name === name);
  const labels = { ...PERMISSION_LABELS, algorithm: "Algorithm", users: "Used by" };
  return { kind: "tsig-key", name, read, labels };
}

function remove(subject, seen, path) {
  const options = { allowedStatuses: [404], repeatable: true };
  return save(subject, seen, null, (sendIfUnchanged) => sendIfUnchanged("DELETE", path, undefined, options));
}

export function section(title, purpose, add, content) {
  const head = [h("h2", null, title), h("p", { class: "state" }, purpose), h("p", { class: "buttons" }, add)];
  return h("section", null, h("div", { class: "head" }, head), content);
}

/** Keep a table current, and return the function that reloads it. The other options go to `keepCurrent`. */
function currentTable(place, { caption, columns, cells, ...options }) {
  const refreshTabStop = rovingFocus(place, "button");
  const draw = (items) => {
    redraw(place, items, () =>
      items.length ? table(caption, columns, items.map(cells)) : emptyState(`No ${options.what} yet`),
    );
    refreshTabStop();
  };
  return keepCurrent(place, { ...options, draw });
}

function showSecret(title, purpose, secret, what) {
  const warning = note(badge("warn", "Copy it now. It won’t be shown again."));
  return dialog(title, [codeBlock(purpose, secret, what), warning], { cancel: "Done" });
}

/** Return an error that appears next to the `secret` control, if it concerns the secret. */
function atSecret(secret, error) {
  return error.body?.field === "secret" ? fieldError(secret, error.message) : error;
}

export function mount(root, { signal, query }) {
  const tokens = h("div", null, loadingState());
  const keys = h("div", null, loadingState());
  const addToken = button("New token…", () => newToken());
  const addKey = button("New TSIG key…", newKey);
  show(
    root,
    section("Tokens", "Tokens give users and applications limited access to the API.", addToken, tokens),
    section("TSIG keys", "TSIG keys authenticate zone transfers and dynamic updates.", addKey, keys),
  );
  const lines = (...texts) => texts.filter(Boolean).map((text) => h("p", null, text));
  const loadTokens = currentTable(tokens, {
    what: "tokens",
    caption: "Tokens",
    columns: TOKEN_COLUMNS,
    cells: tokenCells,
    read: async () => (await json("/v1/tokens", { signal })).tokens.map(withExpiry),
    signal,
  });
  const loadKeys = currentTable(keys, {
    what: "TSIG keys",
    caption: "TSIG keys",
    columns: TSIG_COLUMNS,
    cells: keyCells,
    read: () => readKeys(signal),
    intervalMs: KEYS_REFRESH_MS,
    signal,
  });
  const load = () => Promise.all([loadTokens(), loadKeys()]);

  function tokenCells(token) {
    const { name, read, write, only } = token;
    const permissions = lines(
      write.length && `Write: ${write.map(describeResource).join(", ")}`,
      only && `Restricted to records: ${only.join("; ")}`,
      read.length && `Read: ${read.map(describeResource).join(", ")}`,
    );
    const effect = "Clients that use this token lose access immediately.";
    const edit = () => editToken(name, tokenFields(token));
    const revoke = () => remove(tokenSubject(name), tokenFields(token), `/v1/tokens/${name}`);
    return [
      name,
      permissions,
      token.isExpired ? badge("off", "expired") : expiryText(token.expires_s),
      [
        button("Edit…", edit, { class: "small", "aria-label": `Edit ${name}` }),
        " ",
        deleteButton("Revoke", name, effect, revoke, addToken),
      ],
    ];
  }

  function keyCells(key) {
    const { name, algorithm, only, users } = key;
    const used = lines(users.join(", ") || "no zones", only && `Updates restricted to: ${only.join("; ")}`);
    const failureText = `Transfers and updates of ${users.join(", ")} that use this key will fail.`;
    const effect = users.length ? failureText : "No zone uses this key.";
    const run = () => remove(keySubject(name), key, `/v1/tsig-keys/${encodeURIComponent(name)}`);
    return [stripDot(name), used, algorithm, deleteButton("Remove", stripDot(name), effect, run, addKey)];
  }

  /** Create a button that calls `run` after confirmation. Its row disappears, so `next` gets the focus. */
  function deleteButton(verb, name, effect, run, next) {
    const action = `${verb} ${name}`;
    const content = lines(`${effect} This can’t be undone.`);
    const work = async () => {
      if (!(await dialog(`${action}?`, content, { action, danger: true, run, signal }))) return;
      await load();
      next.focus();
      notify(`${verb}d ${name}.`);
    };
    return button(`${verb}…`, work, { class: "small", "aria-label": action });
  }

  /**
   * Open a dialog that PUTs `body()` under the entered name. Errors about the name appear next to its field.
   */
  async function create(title, path, name, content, body, secret) {
    const run = () => {
      const typed = encodeURIComponent(name.value.trim().toLowerCase().replace(/\s+/g, "-"));
      if (/^\.*$/.test(typed)) throw fieldError(name, "Enter a name");
      return send("PUT", `${path}/${typed}`, body()).catch((error) => {
        if (error.code?.endsWith("_exists")) throw fieldError(name, "This name is already in use");
        const concernsName = error.code === "bad_name" || error.body?.field === "name";
        throw concernsName ? fieldError(name, error.message) : atSecret(secret, error);
      });
    };
    const created = await dialog(title, content, { action: "Create", run, signal });
    load();
    return created;
  }

  async function newToken(zone) {
    const name = input();
    const granted = { read: [], write: zone === undefined ? [] : [`zone:${zone}`] };
    const permissions = await permissionsField(await allZones(signal), signal, { granted });
    const lifetime = select(Object.keys(EXPIRY_DAYS));
    const hint = "Identifies the user or application, for example “office”.";
    const secret = input({ class: "mono" });
    const content = [
      field("Name", name, hint),
      permissions.content,
      field("Expires", lifetime),
      field("Secret", secret, "Leave empty to generate one, or enter at least 32 random characters."),
    ];
    const body = () => ({
      ...permissions.getValue(),
      expires_in_s: EXPIRY_DAYS[lifetime.value] * 86_400,
      secret: secret.value.trim() || undefined,
    });
    const created = await create("New token", "/v1/tokens", name, content, body, secret);
    if (!created) return;
    const token = created.token ?? `${created.name}.${secret.value.trim().split(".").pop()}`;
    if ([...created.read, ...created.write].includes("relay")) {
      const advice = "Give clients this relay URL, with the relay’s host in place of NAME:";
      await showSecret(`Token ${created.name}`, advice, `https://NAME/pkarr/${token}`, "the URL");
      return;
    }
    const purpose = `Pass this token to an application, or sign in with it at ${NODE_URL}/ui/:`;
    await showSecret(`Token ${created.name}`, purpose, token, "the token");
  }

  async function editToken(name, seen) {
    let fingerprint = await fingerprintOf("token", name);
    // A secret can't be read and compared, so a new one requires that the whole token is unchanged.
    const sendSecret = (method, path, body) =>
      sendIf(fingerprint)(method, path, body).catch(async (error) => {
        if (error.code !== "changed_since") throw error;
        fingerprint = await fingerprintOf("token", name);
        throw conflictError("someone else has changed this token, perhaps its secret. Save again to replace it");
      });
    const permissions = await permissionsField(await allZones(signal), signal, { granted: seen });
    const lifetime = select(["As before", ...Object.keys(EXPIRY_DAYS)]);
    const secret = input({ class: "mono" });
    const content = [
      permissions.content,
      field("Expires", lifetime),
      field("New secret", secret, `Leave empty to keep the secret. The token is ${name}.SECRET.`),
    ];
    const run = () => {
      const expires = lifetime.value in EXPIRY_DAYS ? lifetime.value.toLowerCase() : seen.expires;
      const write = (sendIfUnchanged, { expires: newExpiry, ...changes }) =>
        (secret.value.trim() ? sendSecret : sendIfUnchanged)("PATCH", `/v1/tokens/${name}`, {
          ...changes,
          expires_in_s: newExpiry && EXPIRY_DAYS[lifetime.value] * 86_400,
          secret: secret.value.trim() || undefined,
        });
      return save(tokenSubject(name), seen, { ...permissions.getValue(), expires }, write).catch((error) => {
        throw atSecret(secret, error);
      });
    };
    if (!(await dialog(`Edit token ${name}`, content, { action: "Save", run, signal }))) return;
    await load();
    addToken.focus();
    notify(`Saved ${name}.`);
  }

  async function newKey() {
    const name = input();
    const algorithm = select(ALGORITHMS);
    const secret = input({ class: "mono" });
    const only = recordRulesField();
    const content = [
      field("Name", name, "Must be the same on both servers, for example transfer.example."),
      field("Algorithm", algorithm),
      field("Secret", secret, "Leave empty to generate one, or enter the other server’s secret."),
      only.content,
    ];
    const body = () => {
      if (!/^([\w+/]{4})*([\w+/]{2}[\w+/=]=)?$/.test(secret.value.trim()))
        throw fieldError(secret, "The secret must be valid base64");
      return { algorithm: algorithm.value, secret: secret.value.trim() || null, only: only.getValue() };
    };
    const created = await create("New TSIG key", "/v1/tsig-keys", name, content, body, secret);
    if (!created) return;
    const purpose = `Configure the other server with this name, the algorithm ${created.algorithm}, and the secret:`;
    if (created.secret)
      await showSecret(`TSIG key ${stripDot(created.name)}`, purpose, created.secret, "the secret");
    notify(`Created ${stripDot(created.name)}. To use the key, add it to a zone’s settings.`);
  }

  // A zone's menu links here with `?zone=`. Drop the query so that a reload doesn't reopen the dialog.
  history.replaceState(null, "", "#/access");
  if (query.has("zone")) attempt(() => newToken(query.get("zone")));
}
