// HTTP client for the node that served the page: `json` and `get` read, `send` writes, and `watch` streams
// events.
//
// If the node requires a token, the user is prompted for one. The token is sent in a header, never in a URL.
// Paths such as "/v1/zones" are relative to the node, which a proxy may serve under a sub-path.

import { dialog } from "./dialog.js";
import { h } from "./dom.js";
import { summaryOf, toSentence } from "./format.js";
import { NODE_URL, hasSessionEnded, loadToken, noteRejectedToken, storeToken } from "./session.js";
import { promptForToken } from "./token.js";

const READ_TIMEOUT_MS = 10_000;
const WRITE_TIMEOUT_MS = 60_000;
const RETRY_DELAY_MS = 500;
// The request had no effect and may succeed soon.
const RETRYABLE_CODES = ["no_leader", "not_leader", "overloaded"];
const KEY_HEADER = "Idempotency-Key";
const AUTOMATIC_HEADER = "Aspen-Automatic-Key";
const CHANGES_NOTHING = /^\/v1\/(dry-run|parse)\b|[?&]dry_run=true/;
const UNKNOWN_OUTCOME_HINT = "the change may or may not have been applied. Check before you try again";
const PROXY_SESSION_ENDED = "your session at the proxy has ended, or the proxy has denied this request";
const PROXY_BODY_LIMIT =
  "this is larger than the proxy in front of the node allows. Raise its limit, such as nginx’s client_max_body_size";

let token = loadToken();
let pendingSignIn = null;
let isSignInDeclined = false;
let proxyCheck = null;

/**
 * A failed request. `code` is the API's error code, `summary` its text, and `body` the whole response.
 * `status` is 0 if there was no response. `message` also names the line and the record, if there are any.
 * The texts are only for display: branch on `code`, `body.rule` or `body.field`.
 *
 * A write may have been applied if the code is `outcome_unknown`. Any other code means that it was not.
 */
export class ApiError extends Error {
  constructor(status, code, summary, body) {
    const { line, record } = body?.summary ? body : {};
    const parts = [line && `line ${line}`, record && `in the record “${record}”`, summary];
    super(parts.filter(Boolean).join(": "));
    Object.assign(this, { status, code, summary, body });
  }
}

/** Return true if a token is in use. */
export function hasToken() {
  return token !== null;
}

/** Prompt for a token. Concurrent requests share a single dialog. */
export function signIn(wasRejected = false) {
  pendingSignIn ??= promptForToken(wasRejected).then((answer) => {
    pendingSignIn = null;
    isSignInDeclined = answer === null;
    if (isSignInDeclined) return;
    token = answer.token;
    storeToken(token, answer.staysSignedIn);
  });
  return pendingSignIn;
}

/** Resolve to true if a proxy requires its own sign-in, which shows when we ask for a file anonymously. */
function isBehindSignInProxy() {
  const options = { method: "HEAD", credentials: "omit", redirect: "manual", cache: "no-store" };
  proxyCheck ??= fetch(`${NODE_URL}/ui/icon.svg`, {
    ...options,
    signal: AbortSignal.timeout(READ_TIMEOUT_MS),
  })
    .then((response) => {
      if (response.status >= 500) proxyCheck = null; // The node is down, so ask again next time.
      return isProxyDenial(response);
    })
    .catch(() => {
      proxyCheck = null;
      return false;
    });
  return proxyCheck;
}

/** Return true if a response that isn't from the node redirects to a sign-in page or demands credentials. */
function isProxyDenial({ type, status }) {
  return type === "opaqueredirect" || status === 401 || status === 403;
}

/**
 * Return the headers that authenticate a request. A proxy with its own sign-in may need `Authorization` for
 * itself. Otherwise we prefer that header, because proxies know to keep it out of their logs.
 */
async function authenticationHeaders(usedToken) {
  const sameOriginProof = { "X-Requested-With": "Aspen" };
  if (await isBehindSignInProxy()) return { ...sameOriginProof, "Aspen-Token": usedToken ?? "" };
  return usedToken === null ? sameOriginProof : { ...sameOriginProof, Authorization: `Bearer ${usedToken}` };
}

/** Convert a failed response to an `ApiError`. A response without an error code comes from a proxy. */
async function responseError(response) {
  const { status } = response;
  const details = await response.json().catch(() => ({}));
  if (details.error && details.reason !== undefined) {
    // The node rejects `Aspen-Token` with 403, so that the browser keeps the proxy's password.
    return new ApiError(
      details.error === "unauthorized" ? 401 : status,
      details.error,
      summaryOf(details),
      details,
    );
  }
  if (isProxyDenial(response)) return new ApiError(401, "proxy_denied", PROXY_SESSION_ENDED, details);
  const reason = status === 413 ? PROXY_BODY_LIMIT : `the node responded with status ${status}`;
  return new ApiError(status, details.error ?? "error", reason, details);
}

async function sendOnce(path, { signal, timeoutMs, headers, allowedStatuses = [], method, body }) {
  const usedToken = token;
  const authentication = await authenticationHeaders(usedToken);
  if (hasSessionEnded()) return new Promise(() => {}); // Nobody is left to receive a result or an error.
  const signals = [signal, timeoutMs && AbortSignal.timeout(timeoutMs)].filter(Boolean);
  const response = await fetch(NODE_URL + path, {
    method,
    body,
    signal: AbortSignal.any(signals),
    headers: { ...headers, ...authentication },
    cache: "no-store",
    redirect: "manual",
  }).catch((error) => {
    signal?.throwIfAborted();
    const reason = error.name === "TimeoutError" ? "timed out" : "is unreachable";
    throw new ApiError(0, "unreachable", `the node ${reason}`);
  });
  if (response.ok || allowedStatuses.includes(response.status)) return response;
  const error = await responseError(response);
  // A node without an admin token rejects a revoked token with `no_right`, even on the route that any may use.
  const isRevoked = error.code === "no_right" && path === "/v1/tokens/self";
  if (isRevoked || error.code === "unauthorized") noteRejectedToken(usedToken);
  if (error.code !== "unauthorized") throw error;
  if (usedToken === token && !isSignInDeclined) await signIn(usedToken !== null);
  if (usedToken === token) throw error;
  return sendOnce(...arguments);
}

/** Retry a request until it succeeds, `shouldRetry(error)` returns false, or the timeout expires. */
async function sendWithRetries(path, options, shouldRetry) {
  // Even an import with a long timeout must not start half an hour late.
  const deadline = Date.now() + Math.min(options.timeoutMs, WRITE_TIMEOUT_MS);
  for (;;) {
    try {
      return await sendOnce(path, options);
    } catch (error) {
      if (!shouldRetry(error) || Date.now() >= deadline) throw error;
    }
    await new Promise((resolve) => setTimeout(resolve, RETRY_DELAY_MS));
  }
}

/**
 * Send a GET and return the response, retrying during a leader election.
 *
 * The options are `signal`, `headers`, `timeoutMs`, and `allowedStatuses` (error statuses to return instead
 * of throwing).
 */
export function get(path, options) {
  return sendWithRetries(path, { timeoutMs: READ_TIMEOUT_MS, ...options }, ({ code }) =>
    RETRYABLE_CODES.includes(code),
  );
}

/** Send a GET and return the parsed JSON body. */
export async function json(path, options) {
  return (await get(path, options)).json();
}

/**
 * Send a write, such as `send("PUT", path, body)`, and return the parsed JSON body or null. A plain object is
 * sent as JSON. Text, bytes and files are sent unchanged.
 *
 * The request is retried during a leader election. If its outcome is unknown, it is retried only if it is
 * `repeatable` or a key-value write. Both get an idempotency key, so that a retry can't overwrite a later
 * change. A `repeatable` write does without it if the cluster has no room. The other options are those of `get`.
 *
 * If the node refuses to publish private records, the user is asked, and the write is sent again with
 * `publish`. A preview doesn't ask, because it publishes nothing.
 */
export async function send(method, path, body, options) {
  try {
    return await sendWrite(method, path, body, options);
  } catch (error) {
    if (error.body?.rule !== "private") throw error;
    if (!CHANGES_NOTHING.test(path) && !(await confirmPublishing(error))) throw error;
    return sendWrite(method, `${path}${path.includes("?") ? "&" : "?"}publish=true`, body, options);
  }
}

function confirmPublishing({ summary }) {
  const effect = h("p", null, toSentence(summary));
  return dialog("Publish private records?", effect, { action: "Publish", danger: true });
}

async function sendWrite(method, path, body, { repeatable = false, ...options } = {}) {
  const isJson = body?.constructor === Object;
  const needsKey = /^\/v1\/kv\b/.test(path);
  const hasAutomaticKey = repeatable && !needsKey && !CHANGES_NOTHING.test(path);
  const headers = { ...(isJson && { "Content-Type": "application/json" }), ...options.headers };
  if (needsKey || hasAutomaticKey) headers[KEY_HEADER] = crypto.getRandomValues(new Uint32Array(4)).join("-");
  if (hasAutomaticKey) headers[AUTOMATIC_HEADER] = "true";
  const request = {
    timeoutMs: WRITE_TIMEOUT_MS,
    ...options,
    method,
    headers,
    body: isJson ? JSON.stringify(body) : body,
  };
  let mayHaveApplied = false;
  const shouldRetry = ({ status, code }) => {
    // A response without an Aspen error code (the fallback `error`) comes from a proxy.
    const isUnknown = status === 0 || code === "outcome_unknown" || (status >= 500 && code === "error");
    mayHaveApplied ||= isUnknown;
    const isKeyRefused = code === "too_many" && AUTOMATIC_HEADER in headers;
    if (isUnknown || isKeyRefused) delete headers[AUTOMATIC_HEADER];
    if (isKeyRefused) {
      delete headers[KEY_HEADER];
      return true;
    }
    return isUnknown ? repeatable || needsKey : RETRYABLE_CODES.includes(code);
  };
  const response = await sendWithRetries(path, request, shouldRetry).catch((error) => {
    if (!mayHaveApplied || (error.status >= 400 && error.status < 500)) throw error;
    throw new ApiError(error.status, "outcome_unknown", `${error.message}; ${UNKNOWN_OUTCOME_HINT}`);
  });
  if (!response.headers.get("Content-Type")?.includes("json")) return null;
  return response.json().catch(() => {
    throw new ApiError(0, "outcome_unknown", `the node’s response was cut off; ${UNKNOWN_OUTCOME_HINT}`);
  });
}

/** Yield server-sent events as `{name, id, data}` until the stream ends (HTML Living Standard §9.2.6). */
async function* readEvents(path, { signal, lastEventId }) {
  const headers = {
    Accept: "text/event-stream",
    ...(lastEventId === undefined ? {} : { "Last-Event-ID": String(lastEventId) }),
  };
  const response = await get(path, { signal, timeoutMs: 0, headers });
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let partialLine = "";
  let event = { name: "message", data: [] };
  try {
    for (;;) {
      const { done, value } = await reader.read();
      if (done) return;
      const lines = (partialLine + value).split("\n");
      partialLine = lines.pop();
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

/**
 * Call `onEvent(event)` for each event from revision `since` (by default, from now) until `signal` is
 * aborted. `onState(state, error)` reports the state of the connection.
 *
 * After a disconnect, the watch resumes from the last event. If that revision has been compacted, it reports
 * the error to `onState` and resumes from the present.
 */
export async function watch(path, { signal, since, onEvent, onState }) {
  let lastEventId = since === undefined ? undefined : Math.max(0, since - 1);
  let backoffMs = 1_000;
  let stalled = ""; // A node that isn't current says why, and ends the stream every few seconds.
  while (!signal.aborted) {
    try {
      if (!stalled) onState("connecting");
      for await (const event of readEvents(path, { signal, lastEventId })) {
        if (event.name === "end")
          throw new ApiError(200, event.data.error, summaryOf(event.data), event.data);
        if (event.id !== undefined) lastEventId = event.id;
        backoffMs = 1_000;
        if (event.name === "progress") stalled = event.data.stalled ?? "";
        if (stalled) onState("stalled", new ApiError(200, "not_ready", stalled));
        else onState("live");
        onEvent(event);
      }
    } catch (error) {
      if (signal.aborted) return;
      if (error.code === "compacted") lastEventId = undefined;
      if (error.status === 400 || error.status === 401 || error.status === 403) {
        onState("ended", error);
        return;
      }
      onState("broken", error);
    }
    await new Promise((resolve) => setTimeout(resolve, backoffMs));
    backoffMs = Math.min(backoffMs * 2, 15_000);
  }
}
