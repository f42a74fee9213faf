// The form for a service's health check. Its values are a `CheckConfig` (see aspen/operations/checks.py).
// The form catches mistakes that belong to one field, and the node validates the rest in a dry run.

import { h } from "../dom.js";
import { field, fieldError, input, labelledCheck } from "../form.js";
import { addressType, splitList } from "../zones/hosts.js";

const SERVICE_NAME = /^[a-z0-9]([a-z0-9_-]{0,61}[a-z0-9_])?$/;
/** The node's defaults, which the form for a new check starts with. */
const DEFAULTS = {
  check: "",
  addresses: [],
  backups: [],
  every_ms: 5_000,
  timeout_ms: 0,
  failures: 3,
  successes: 3,
  contains: "",
  insecure: false,
  via: {},
  when_all_fail: "all",
  ttl_s: 30,
};
export const WHEN_ALL_FAIL = { all: "Serve all primary addresses", none: "Serve no address" };

/** Create a text box for a list. It grows with its content. */
function listInput(items, placeholder) {
  const properties = { class: "mono", rows: 1, spellcheck: "false", autocapitalize: "none", placeholder };
  return h("textarea", properties, items.join("\n"));
}

const numberInput = (value, placeholder) => input({ inputmode: "decimal", value, placeholder });

function readAddresses(control) {
  const addresses = splitList(control.value);
  const invalid = addresses.find((address) => !addressType(address));
  if (invalid) throw fieldError(control, `“${invalid}” is not an IPv4 or IPv6 address`);
  return addresses;
}

function readVia(control) {
  const pairs = splitList(control.value.replace(/\s*=\s*/g, "=")).map((pair) => pair.split("="));
  if (pairs.some((pair) => pair.length !== 2 || !pair.every(addressType)))
    throw fieldError(control, "enter pairs of addresses, such as 192.0.2.1=10.0.0.1");
  return Object.fromEntries(pairs);
}

function readNumber(control, min, max, { whole = true } = {}) {
  const text = control.value.trim();
  const value = Number(text);
  if (text && value >= min && value <= max && (Number.isInteger(value) || !whole)) return value;
  throw fieldError(control, `enter a ${whole ? "whole " : ""}number from ${min} to ${max}`);
}

const readMilliseconds = (control, min, max) =>
  Math.round(readNumber(control, min, max, { whole: false }) * 1_000);

export class CheckForm {
  /** `service` is the suggested name of a new service, or null to leave that field out. */
  constructor(initial, service) {
    const config = { ...DEFAULTS, ...initial };
    const viaPairs = Object.entries(config.via).map((pair) => pair.join("="));
    const choice = ([value, text]) => h("option", { value, selected: value === config.when_all_fail }, text);
    this.config = config;
    this.addresses = listInput(config.addresses);
    this.backups = listInput(config.backups);
    this.check = input({ class: "mono", value: config.check });
    this.service = service === null ? null : input({ class: "mono", value: service });
    this.every = numberInput(config.every_ms / 1_000);
    this.timeout = numberInput(config.timeout_ms / 1_000 || "", "automatic");
    this.ttl = numberInput(config.ttl_s);
    this.failures = numberInput(config.failures);
    this.successes = numberInput(config.successes);
    this.contains = input({ value: config.contains });
    this.via = listInput(viaPairs);
    this.insecure = input({ type: "checkbox", checked: config.insecure });
    this.whenAllFail = h("select", null, Object.entries(WHEN_ALL_FAIL).map(choice));

    const numbers = [
      field("Interval (seconds)", this.every),
      field("Timeout (seconds)", this.timeout),
      field("Failure threshold", this.failures),
      field("Success threshold", this.successes),
      field("TTL (seconds)", this.ttl),
    ];
    this.options = h("details", null, h("summary", null, "More options"), [
      h("div", { class: "numbers" }, numbers),
      field("If nothing passes", this.whenAllFail, "For a database primary, serve no address."),
      field("Response must contain", this.contains),
      field(
        "Check at other addresses",
        this.via,
        "For example, 192.0.2.1=10.0.0.1 checks a private address.",
      ),
      labelledCheck("Accept any TLS certificate", this.insecure),
    ]);
    const checkHint = "A URL that must answer 2xx, or tcp:PORT. Every voter runs it against each address.";
    this.element = h("div", { class: "check-form" }, [
      field("Addresses", this.addresses, "One per line. DNS returns those that pass the check."),
      field("Backup addresses", this.backups, "Optional. They take over when no other address passes."),
      field("Health check", this.check, checkHint),
      this.service &&
        field("Service name", this.service, "The addresses appear under this name in Services."),
      this.options,
    ]);
  }

  /** Return the name of the new service. Throws a `fieldError` if it is invalid. */
  readService() {
    const name = this.service.value.trim().toLowerCase();
    if (!SERVICE_NAME.test(name)) throw fieldError(this.service, "use up to 63 letters, digits, - and _");
    return name;
  }

  /** Return the configuration. Throws a `fieldError` if a field is invalid. */
  readConfig() {
    const addresses = readAddresses(this.addresses);
    const backups = readAddresses(this.backups);
    const check = this.check.value.trim();
    if (!addresses.length && !backups.length) throw fieldError(this.addresses, "enter at least one address");
    if (!check) throw fieldError(this.check, "enter an HTTP or HTTPS URL, or a port such as tcp:443");
    try {
      return { ...this.config, addresses, backups, check, ...this.#readOptions() };
    } catch (error) {
      this.options.open = true; // Reveal the field that has the error.
      throw error;
    }
  }

  #readOptions() {
    return {
      every_ms: readMilliseconds(this.every, 0.2, 3_600),
      timeout_ms: this.timeout.value.trim() ? readMilliseconds(this.timeout, 0.001, 5) : 0,
      ttl_s: readNumber(this.ttl, 0, 86_400),
      failures: readNumber(this.failures, 1, 100),
      successes: readNumber(this.successes, 1, 100),
      when_all_fail: this.whenAllFail.value,
      contains: this.contains.value,
      via: readVia(this.via),
      insecure: this.insecure.checked,
    };
  }
}
