// The sign-in dialog.

import { dialog } from "./dialog.js";
import { h } from "./dom.js";
import { field, fieldError, input } from "./form.js";

const HINT = "Enter an API token or the node’s admin_token. You stay signed in until you close this tab.";

/** Prompt for a token. Resolves to `{token}`, or to null if the dialog is dismissed. */
export function promptForToken(wasRejected) {
  const secret = input({ type: "password", required: true });
  const rejection = "The token was rejected. It may be mistyped, revoked or expired.";
  const content = [
    wasRejected && h("p", { class: "problem", role: "alert" }, rejection),
    field("Token", secret, HINT),
  ];
  const run = () => {
    if (/[^ -~]/.test(secret.value)) throw fieldError(secret, "A token contains only ASCII characters");
    return { token: secret.value.trim() };
  };
  return dialog("Sign in with a token", content, { action: "Sign in", cancel: "Cancel", run });
}
