// The Notifications tab, which lists, adds, tests and removes destinations.

import { json, send } from "../api.js";
import { button, notify } from "../changes.js";
import { keepCurrent } from "../current.js";
import { dialog } from "../dialog.js";
import { emptyState, h, loadingState, redraw, show, table } from "../dom.js";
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
  ["Mail", "mailtos://USER:PASSWORD@HOST?from=ADDRESS&to=ADDRESS"],
  ["ntfy", "ntfys://HOST/TOPIC"],
  ["Telegram", "tgram://BOT_TOKEN/CHAT_ID"],
  ["Webhook", "jsons://HOST/PATH"],
];

/**
 * @param {HTMLElement} root
 * @param {{signal: AbortSignal, buttons: HTMLElement}} context
 */
export function mount(root, { signal, buttons }) {
  const create = button("Add destination…", add, { class: "primary" });
  show(buttons, create);
  const list = h("div", null, loadingState());
  show(root, list);
  const read = async () => (await json(ROUTE, { signal })).destinations;
  const load = keepCurrent(list, { what: "the destinations", read, draw, signal });

  /** @param {Destination[]} destinations */
  function draw(destinations) {
    redraw(list, destinations, () =>
      destinations.length
        ? [table("Destinations", COLUMNS, destinations.map(cells)), h("p", { class: "note" }, PURPOSE)]
        : emptyState("No destinations yet", PURPOSE),
    );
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
      field("URL", url, "One of these forms, or a Slack or Discord webhook's URL. It is never shown again."),
      h("div", { class: "note" }, examples, "In USER and PASSWORD, write %40 for @."),
      field("Name", name, "Optional. By default, the destination is named after its service."),
    ];
    const run = async () => {
      if (!url.value.trim()) throw fieldError(url, "Enter a URL");
      /** @type {Destination[]} */
      const before = (await json(ROUTE)).destinations;
      const body = { url: url.value, name: name.value.trim() };
      const added = await send("POST", ROUTE, body, { repeatable: true });
      if (before.some((each) => each.name === added.name)) {
        throw fieldError(url, `The destination ${added.name} already has this URL`);
      }
      return added;
    };
    const added = await dialog("Add a destination", content, { action: "Add", run, signal });
    if (added) await finish(`Added ${added.name}. Test it to see that messages arrive.`);
  }

  /** @param {string} name */
  async function test(name) {
    const { failure } = await send("POST", `${ROUTE}/${name}/test`);
    await load();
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
}
