// Who may read or write what: tokens for people and programs, and TSIG keys for other name servers.

import { json, send } from "../api.js";
import { attempt, button, tell } from "../changes.js";
import { dialog } from "../dialog.js";
import { badge, command, empty, failed, h, loading, note, roving, show, table } from "../dom.js";
import { field, input, mistake, select } from "../form.js";
import { bare, moment } from "../format.js";
import { allZones } from "../zones/list.js";
import { askRights, inWords, rules } from "./grants.js";

const TOKENS = [
  ["Token", "strong"],
  ["May", "wrap"],
  ["Ends", "named"],
  ["Change", "act"],
];
const TSIG = [
  ["Key", "strong"],
  ["Used by", "wrap"],
  ["Algorithm", "minor"],
  ["Change", "act"],
];
const ALGORITHMS = ["sha256", "sha384", "sha512", "sha224", "sha1", "md5"].map((hash) => `hmac-${hash}`);
const DAYS = { Never: 0, "After a day": 1, "After 30 days": 30, "After 90 days": 90, "After a year": 365 };

/** Whether a zone names a key. Secondaries, primaries and ACL entries have it behind a #. */
function uses({ settings, follows }, key) {
  const servers = [...settings.notify, ...(follows?.primaries ?? [])];
  const entries = [...servers, ...settings.transfer_acl, ...settings.update_acl];
  const suffixes = entries.map((each) => each.split("#")[1]?.toLowerCase() ?? "");
  return [...settings.transfer_keys, ...settings.update_keys, ...suffixes].map(bare).includes(key);
}

function section(title, purpose, add, place) {
  const head = [h("h2", null, title), h("p", { class: "state" }, purpose), h("p", { class: "buttons" }, add)];
  return h("section", null, h("div", { class: "head" }, head), place);
}

function listed(caption, columns, rows, none) {
  return rows.length ? table(caption, columns, rows) : empty(none);
}

function showOnce(title, purpose, secret, what) {
  const once = note(badge("warn", "Copy it now: it is shown only this once."));
  return dialog(title, [command(purpose, secret, what), once], { cancel: "I have copied it" });
}

export function mount(root, { signal, query }) {
  const [tokens, keys] = [h("div", null, loading()), h("div")];
  const [addToken, addKey] = [button("New token…", () => newToken()), button("New TSIG key…", newKey)];
  show(
    root,
    section("Tokens", "A token lets a person or a program do what you tick, and no more.", addToken, tokens),
    section("TSIG keys", "Other name servers sign transfers and updates with them.", addKey, keys),
  );
  const refreshes = [roving(tokens, "button"), roving(keys, "button")];
  const lines = (...texts) => texts.filter(Boolean).map((text) => h("p", null, text));
  let zones = [];

  async function load() {
    try {
      const asked = [json("/v1/tokens", { signal }), json("/v1/tsig-keys", { signal }), allZones(signal)];
      const [{ tokens: some }, { keys: others }, all] = await Promise.all(asked);
      zones = all;
      show(tokens, listed("Tokens", TOKENS, some.map(tokenCells), "There are no tokens yet"));
      show(keys, listed("TSIG keys", TSIG, others.map(keyCells), "There are no TSIG keys yet"));
      refreshes.forEach((refresh) => refresh());
    } catch (error) {
      show(tokens, failed("Tokens and keys can’t be read", error, load));
    }
  }

  function tokenCells({ name, read, write, only, expires_s: ends }) {
    const may = lines(
      write.length && `change ${write.map(inWords).join(", ")}`,
      only && `in zones only ${only.join("; ")}`,
      read.length && `read ${read.map(inWords).join(", ")}`,
    );
    const until = ends * 1_000 < Date.now() ? badge("off", "has ended") : moment(ends * 1_000).slice(0, -3);
    const effect = "Whoever uses it is locked out at once.";
    return [
      name,
      may,
      ends ? until : "never",
      ending("Revoke", name, effect, `/v1/tokens/${name}`, addToken),
    ];
  }

  function keyCells({ name, algorithm, only }) {
    const users = zones.filter((zone) => uses(zone, bare(name))).map((zone) => bare(zone.name));
    const used = lines(users.join(", ") || "no zone", only && `updates only ${only.join("; ")}`);
    const fails = `Transfers and updates of ${users.join(", ")} that are signed with it will fail.`;
    const [effect, path] = [
      users.length ? fails : "No zone uses it.",
      `/v1/tsig-keys/${encodeURIComponent(name)}`,
    ];
    return [bare(name), used, algorithm, ending("Remove", bare(name), effect, path, addKey)];
  }

  /** The button that asks, and then deletes `path`. Its row is gone then, so `next` gets the focus. */
  function ending(verb, name, effect, path, next) {
    const run = () => send("DELETE", path, undefined, { also: [404], repeatable: true });
    const [action, content] = [`${verb} ${name}`, lines(`${effect} This can’t be undone.`)];
    const work = async () => {
      if (!(await dialog(`${action}?`, content, { action, danger: true, run, signal }))) return;
      await load();
      next.focus();
      tell(`${name} is ${verb.toLowerCase()}d.`);
    };
    return button(`${verb}…`, work, { class: "small", "aria-label": action });
  }

  /** A dialog that puts `body()` under the name that is typed. A refusal that concerns the name is shown at it. */
  async function create(title, path, name, content, body) {
    const run = () => {
      const typed = encodeURIComponent(name.value.trim().toLowerCase().replace(/\s+/g, "-"));
      if (/^\.*$/.test(typed)) throw mistake(name, "Give it a name");
      return send("PUT", `${path}/${typed}`, body()).catch((error) => {
        if (error.code?.endsWith("_exists")) throw mistake(name, "This name is taken");
        throw /^(?!.*rule).*\bname\b/.test(error.message) ? mistake(name, error.message) : error;
      });
    };
    const made = await dialog(title, content, { action: "Create", run, signal });
    load(); // also after Cancel: a request that failed may have had its effect
    return made;
  }

  async function newToken(zone) {
    const [name, rights] = [input(), await askRights(zones, signal, zone)];
    const [life, hint] = [select(Object.keys(DAYS)), "Who or what will use it, such as office."];
    const content = [field("Name", name, hint), rights.content, field("Ends", life)];
    const body = () => ({ ...rights.chosen(), expires_in_s: DAYS[life.value] * 86_400 });
    const made = await create("New token", "/v1/tokens", name, content, body);
    const purpose = `Its holder opens ${location.origin}/ui/ and chooses “Use a token”, or gives it to a program:`;
    if (made) await showOnce(`The token ${made.name}`, purpose, made.token, "the token");
  }

  async function newKey() {
    const [name, algorithm, secret, only] = [input(), select(ALGORITHMS), input({ class: "mono" }), rules()];
    const content = [
      field("Name", name, "Both servers must use the same one, such as transfer.example."),
      field("Algorithm", algorithm),
      field("Secret", secret, "Only if the other server has one already. Else Aspen makes one."),
      only.content,
    ];
    const body = () => {
      if (!/^([\w+/]{4})*([\w+/]{2}[\w+/=]=)?$/.test(secret.value.trim()))
        throw mistake(secret, "A secret is base64, and this isn’t");
      return { algorithm: algorithm.value, secret: secret.value.trim() || null, only: only.chosen() };
    };
    const made = await create("New TSIG key", "/v1/tsig-keys", name, content, body);
    if (!made) return;
    const purpose = `Give the other server this name, the algorithm ${made.algorithm}, and this secret:`;
    if (made.secret) await showOnce(`The key ${bare(made.name)}`, purpose, made.secret, "the secret");
    tell(`${bare(made.name)} is stored. A zone uses it once its Settings name it.`);
  }

  // A zone's menu leads here with `?zone=`. A reload shouldn't open the dialog again.
  history.replaceState(null, "", "#/cluster/access");
  load().then(() => query.has("zone") && attempt(() => newToken(query.get("zone"))));
}
