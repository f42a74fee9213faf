// The sign-in dialog.

import { dialog } from "./dialog.js";
import { h, note } from "./dom.js";
import { field, fieldError, input, labelledCheck } from "./form.js";

function whereToGetOne() {
  return [
    "An administrator creates tokens on the Access page, or with ",
    h("code", null, "aspen token create"),
    ". The admin token is the node’s setting ",
    h("code", null, "admin_token"),
    ", which is usually in ",
    h("code", null, "/etc/aspen/aspen.env"),
    ".",
  ];
}

/** Prompt for a token. Resolves to `{token, staysSignedIn}`, or to null if the dialog is dismissed. */
export function promptForToken(wasRejected) {
  const secret = input({ type: "password", required: true });
  const stay = h("input", { type: "checkbox" });
  const rejection = "The token was rejected. It may be mistyped, revoked or expired.";
  const content = [
    wasRejected && h("p", { class: "problem", role: "alert" }, rejection),
    field("Token", secret, whereToGetOne()),
    labelledCheck("Stay signed in", stay),
    note(
      "This keeps the token in this browser, for all tabs, until you sign out. Avoid it on a shared computer.",
    ),
  ];
  const run = () => {
    if (/[^ -~]/.test(secret.value)) throw fieldError(secret, "A token contains only ASCII characters");
    return { token: secret.value.trim(), staysSignedIn: stay.checked };
  };
  return dialog("Sign in with a token", content, { action: "Sign in", cancel: "Cancel", run });
}
