// The optional TSIG key of a form that transfers zones from another server.

import { send } from "../api.js";
import { h } from "../dom.js";
import { field, fieldError, input, select } from "../form.js";
import { mayWrite } from "../rights.js";

const ALGORITHMS = ["sha256", "sha512", "sha384", "sha224", "sha1"].map((item) => `hmac-${item}`);

/**
 * Create the key's fields. `primaries(addresses)` adds the key to the cluster if a secret was entered, and
 * returns the addresses in the form `ADDRESS#KEY`.
 */
export function transferKey() {
  const key = input({ class: "mono" });
  const secret = input({ type: "password" });
  const algorithm = select(ALGORITHMS);
  const fields = [
    field("Key name", key, "An existing key needs no secret. Only administrators can add keys."),
    mayWrite("admin") && [field("Secret", secret), field("Algorithm", algorithm)],
  ];
  let createdKeyName = null; // Only a key created by this form may be replaced, to correct a mistyped secret.
  const primaries = async (addresses) => {
    const name = key.value.trim();
    if (secret.value) {
      if (!name) throw fieldError(key, "Enter the key name for this secret.");
      const path = `/v1/tsig-keys/${encodeURIComponent(name)}?replace=${createdKeyName === name}`;
      await send("PUT", path, { algorithm: algorithm.value, secret: secret.value.trim() });
      createdKeyName = name;
    }
    return addresses.map((address) => (name ? `${address}#${name}` : address));
  };
  return { element: h("details", null, h("summary", null, "Use a TSIG key"), fields), primaries };
}
