// ESLint's recommended rules. The dashboard runs in a browser, and all other JavaScript in Node.js.

import js from "@eslint/js";
import globals from "globals";

const DASHBOARD = "aspen/dashboard/**";

export default [
  js.configs.recommended,
  { files: [DASHBOARD], languageOptions: { globals: globals.browser } },
  { ignores: [DASHBOARD], languageOptions: { globals: globals.node } },
];
