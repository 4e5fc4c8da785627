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
];
