import js from "@eslint/js";
import ts from "typescript-eslint";

export default [
  js.configs.recommended,
  ...ts.configs.recommended,
  {
    files: ["**/*.ts"],
    languageOptions: { parserOptions: { projectService: true } },
    // A missing `await` would skip an assertion.
    rules: { "@typescript-eslint/no-floating-promises": "error" },
  },
  // tsc checks the names in these scripts, and knows the browser's globals.
  { files: ["crates/ui/assets/*.js", "site/**/*.js", "viewer/*.js"], rules: { "no-undef": "off" } },
];
