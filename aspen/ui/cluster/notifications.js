// The Notifications tab, which lists, adds, tests and removes destinations.

import { json, send } from "../api.js";
import { button, notify } from "../changes.js";
import { dialog } from "../dialog.js";
import { emptyState, h, loadingState, show, table } from "../dom.js";
import { field, fieldError, input } from "../form.js";
import { toSentence } from "../format.js";

/** @typedef {{name: string, service: string, failure: string | null}} Destination */

const ROUTE = "/v1/notifications";
const PURPOSE = "A destination gets one message when problems have lasted a minute, and one when they end.";
const COLUMNS = [
  ["Name", "strong"],
  ["Service", ""],
  ["Failure", "wrap"],
  ["Actions", "act"],
];
const EXAMPLES = [
  ["Mail", "mailtos://USER:PASSWORD@HOST?to=ADDRESS"],
  ["ntfy", "ntfys://HOST/TOPIC"],
  ["Telegram", "tgram://BOT_TOKEN/CHAT_ID"],
  ["Webhook", "jsons://HOST/PATH"],
];

/**
 * @param {HTMLElement} root
 * @param {{signal: AbortSignal, buttons: HTMLElement}} context
 */
export async function mount(root, { signal, buttons }) {
  const create = button("Add destination…", add, { class: "primary" });
  show(buttons, create);
  show(root, loadingState());

  async function load() {
    const rows = (await json(ROUTE, { signal })).destinations.map(cells);
    if (rows.length) show(root, table("Destinations", COLUMNS, rows), h("p", { class: "note" }, PURPOSE));
    else show(root, emptyState("No destinations yet", PURPOSE));
  }

  /** @param {Destination} destination */
  function cells({ name, service, failure }) {
    const actions = [
      button("Test", () => test(name), { class: "small", "aria-label": `Test ${name}` }),
      " ",
      button("Remove…", () => remove(name), { class: "small", "aria-label": `Remove ${name}` }),
    ];
    return [name, service, failure ? h("span", { class: "problem" }, toSentence(failure)) : "–", actions];
  }

  /** @param {string} text */
  async function finish(text) {
    await load();
    create.focus();
    notify(text);
  }

  async function add() {
    const url = input({});
    const name = input({ placeholder: "on-call" });
    const examples = EXAMPLES.map(([kind, example]) => h("div", null, `${kind}: `, h("code", null, example)));
    const content = [
      field("URL", url, "Any Apprise URL, or that of a Slack or Discord webhook. It is never shown again."),
      h("div", { class: "note" }, examples),
      field("Name", name, "Optional. By default, the destination is named after its service."),
    ];
    const run = () => {
      if (!url.value.trim()) throw fieldError(url, "Enter a URL");
      return send("POST", ROUTE, { url: url.value, name: name.value.trim() }, { repeatable: true });
    };
    const added = await dialog("Add a destination", content, { action: "Add", run, signal });
    if (added) await finish(`Added ${added.name}. Test it to see that messages arrive.`);
  }

  /** @param {string} name */
  async function test(name) {
    const { failure } = await send("POST", `${ROUTE}/${name}/test`);
    if (failure) notify(`The test of ${name} failed. ${toSentence(failure)}`, { kind: "warn" });
    else notify(`Delivered a test message to ${name}.`);
  }

  /** @param {string} name */
  async function remove(name) {
    const effect = h("p", null, "It gets no more messages. To add it again, you need its URL.");
    const run = () => send("DELETE", `${ROUTE}/${name}`);
    const options = { action: "Remove destination", danger: true, run, signal };
    if (await dialog(`Remove ${name}?`, effect, options)) await finish(`Removed ${name}.`);
  }

  await load();
}
