// The dialog that asks for a token.

import { dialog } from "./dialog.js";
import { h } from "./dom.js";
import { check, field, input, mistake } from "./form.js";

const HINT = "Use the one that you were given, or the node’s admin_token. It is sent to this node only.";

/** `{token, keep}`, or null if it was dismissed. `wrong`: another one was refused just now. */
export function askToken(wrong) {
  const [secret, keep] = [input({ type: "password", required: true }), input({ type: "checkbox" })];
  const refused = "This node doesn’t accept that token. It may be mistyped, revoked or expired.";
  const content = [
    wrong && h("p", { class: "problem", role: "alert" }, refused),
    field("Token", secret, HINT),
    check("Remember it until this tab is closed", keep),
  ];
  const run = () => {
    if (/[^ -~]/.test(secret.value)) throw mistake(secret, "A token has only ASCII characters");
    return { token: secret.value.trim(), keep: keep.checked };
  };
  return dialog("Sign in with a token", content, { action: "Sign in", cancel: "Not now", run });
}
