// Requests to the node that served the page, and to no other: `json` and `get` read, `send` changes, `watch` follows.
// Where the node wants a token, the page asks for it. It goes into a header, never into a URL, and is kept in memory
// or, if so wished, until the tab is closed.

import { askToken } from "./token.js";

const KEPT = "aspen-token";
const READ_MS = 10_000;
const WRITE_MS = 60_000;
const AGAIN_MS = 500;
const NOT_BEGUN = ["no_leader", "not_leader", "overloaded"]; // nothing was changed, and it may work soon
const UNKNOWN = "it isn’t known whether the change was made. Look before you try again";

let token = kept();
let asking = null;
let declined = false;

/** What a node answers that is no success: `code` for programs, `reason` for people, `body` with all details.
    `status` is 0 without an answer. After the code `outcome_unknown` a change may have been made; after others not. */
export class ApiError extends Error {
  constructor(status, code, reason, body) {
    super(reason);
    Object.assign(this, { status, code, reason, body });
  }
}

function kept() {
  try {
    return sessionStorage.getItem(KEPT);
  } catch {
    return null;
  }
}

/** Whether a token is in use. */
export function hasToken() {
  return token !== null;
}

/** Use a token from now on (null: none), and remember it until the tab is closed if `keep`. */
export function useToken(text, keep) {
  [token, declined] = [text, false];
  try {
    if (keep) sessionStorage.setItem(KEPT, text);
    else sessionStorage.removeItem(KEPT);
  } catch {
    // Then it lasts as long as the page.
  }
}

/** Ask for a token, in one dialog for all requests that wait. */
export function signIn(wrong = false) {
  asking ??= askToken(wrong).then((answer) => {
    asking = null;
    if (answer) useToken(answer.token, answer.keep);
    else declined = true;
  });
  return asking;
}

async function once(path, { signal, patience, headers, also = [], method, body }) {
  const used = token;
  const signals = [signal, patience && AbortSignal.timeout(patience)].filter(Boolean);
  const response = await fetch(path, {
    method,
    body,
    signal: AbortSignal.any(signals),
    headers: used === null ? headers : { ...headers, Authorization: `Bearer ${used}` },
    cache: "no-store",
    redirect: "error",
  }).catch((error) => {
    signal?.throwIfAborted();
    const reason = error.name === "TimeoutError" ? "didn’t answer in time" : "can’t be reached";
    throw new ApiError(0, "unreachable", `the node ${reason}`);
  });
  if (response.ok || also.includes(response.status)) return response;
  if (response.status === 401 && used === token && !declined) await signIn(used !== null);
  if (response.status === 401 && used !== token) return once(...arguments);
  const told = await response.json().catch(() => ({}));
  const reason = told.reason ?? `the node answered ${response.status}`;
  throw new ApiError(response.status, told.error ?? "error", reason, told);
}

/** Repeats a request while `again(error)` holds and its patience lasts. */
async function patiently(path, options, again) {
  const until = Date.now() + Math.min(options.patience, WRITE_MS); // nobody expects an import half an hour later
  for (;;) {
    try {
      return await once(path, options);
    } catch (error) {
      if (!again(error) || Date.now() >= until) throw error;
    }
    await new Promise((resolve) => setTimeout(resolve, AGAIN_MS));
  }
}

/** The response to a GET, after a leader's change if need be. Options: `signal`, `headers`, `patience` in milliseconds,
    and `also`, statuses that are answers too. */
export function get(path, options) {
  return patiently(path, { patience: READ_MS, ...options }, ({ code }) => NOT_BEGUN.includes(code));
}

/** The answer to a GET, as JSON. */
export async function json(path, options) {
  return (await get(path, options)).json();
}

/** Change something: `send("PUT", path, body)` gives the answer's JSON, or null. A plain object is sent as JSON; text,
    bytes and files as they are. It waits out a leader's change. A write that may have been made is sent again only if
    it is `repeatable`, or has an Idempotency-Key, as those of the key-value store get here. Other options as of `get`. */
export async function send(method, path, body, { repeatable = false, ...options } = {}) {
  const [isJson, isKeyed] = [body?.constructor === Object, /^\/v1\/kv\b/.test(path)];
  const headers = { ...(isJson && { "Content-Type": "application/json" }), ...options.headers };
  if (isKeyed) headers["Idempotency-Key"] = crypto.getRandomValues(new Uint32Array(4)).join("-");
  const request = {
    patience: WRITE_MS,
    ...options,
    method,
    headers,
    body: isJson ? JSON.stringify(body) : body,
  };
  let isOpen = false; // whether an attempt may have had its effect
  const again = ({ status, code }) => {
    // `error` is the code of an answer that isn't the node's, but a proxy's.
    const isUnknown = status === 0 || code === "outcome_unknown" || (status >= 500 && code === "error");
    isOpen ||= isUnknown;
    return isUnknown ? repeatable || isKeyed : NOT_BEGUN.includes(code);
  };
  const response = await patiently(path, request, again).catch((error) => {
    if (!isOpen || (error.status >= 400 && error.status < 500)) throw error;
    throw new ApiError(error.status, "outcome_unknown", `${error.reason}; ${UNKNOWN}`);
  });
  if (!response.headers.get("Content-Type")?.includes("json")) return null;
  return response.json().catch(() => {
    throw new ApiError(0, "outcome_unknown", `the node’s answer broke off; ${UNKNOWN}`);
  });
}

/** Events of a stream (HTML Living Standard §9.2.6), as long as it lasts: `{name, id, data}`. */
async function* events(path, { signal, from }) {
  const headers = {
    Accept: "text/event-stream",
    ...(from === undefined ? {} : { "Last-Event-ID": String(from) }),
  };
  const response = await get(path, { signal, patience: 0, headers });
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  let event = { name: "message", data: [] };
  try {
    for (;;) {
      const { done, value } = await reader.read();
      if (done) return;
      const lines = (rest + value).split("\n");
      rest = lines.pop();
      for (const line of lines) {
        const [, field, text] = /^([^:]*):? ?(.*)$/.exec(line);
        if (line === "") {
          if (event.data.length) yield { ...event, data: JSON.parse(event.data.join("\n")) };
          event = { name: "message", data: [] };
        } else if (field === "data") event.data.push(text);
        else if (field === "event") event.name = text;
        else if (field === "id") event.id = Number(text);
      }
    }
  } finally {
    reader.cancel().catch(() => {});
  }
}

/** Watch as long as `signal` lets: `on(event)` for each from `since` on (else from now), going on where it was after
    a break; `state` hears how it stands. What may have been forgotten meanwhile is passed over, and `state` told. */
export async function watch(path, { signal, since, on, state }) {
  let from = since === undefined ? undefined : Math.max(0, since - 1);
  let wait = 1_000;
  while (!signal.aborted) {
    try {
      state("connecting");
      for await (const event of events(path, { signal, from })) {
        if (event.name === "end") throw new ApiError(200, event.data.error, event.data.reason, event.data);
        if (event.id !== undefined) from = event.id;
        wait = 1_000;
        state("live");
        on(event);
      }
    } catch (error) {
      if (signal.aborted) return;
      if (error.code === "compacted") from = undefined;
      if (error.status === 400 || error.status === 401 || error.status === 403) {
        state("ended", error);
        return;
      }
      state("broken", error);
    }
    await new Promise((resolve) => setTimeout(resolve, wait));
    wait = Math.min(wait * 2, 15_000);
  }
}
