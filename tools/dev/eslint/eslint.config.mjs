import js from "@eslint/js";
import globals from "globals";

// The console has functions of its own with these two names, and does not call the browser's.
const replaced = { open: "off", moveTo: "off" };

export default [
  js.configs.recommended,
  { languageOptions: { sourceType: "script", globals: { ...globals.browser, ...replaced } } },
];
