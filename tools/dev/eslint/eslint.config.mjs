import js from "@eslint/js";
import globals from "globals";

export default [
  js.configs.recommended,
  {
    languageOptions: {
      sourceType: "script",
      globals: globals.browser,
      parserOptions: { ecmaFeatures: { impliedStrict: true } },
    },
    // These rules keep the code unpacked: one step per statement, in short functions.
    rules: {
      curly: "error",
      eqeqeq: "error",
      "max-lines-per-function": ["error", 35],
      "no-multi-assign": "error",
      "no-nested-ternary": "error",
      "no-return-assign": ["error", "always"],
      "no-sequences": ["error", { allowInParentheses: false }],
      "no-shadow": "error",
      "no-unused-expressions": "error",
      "one-var": ["error", "never"],
      "prefer-const": "error",
    },
  },
];
