import js from "@eslint/js";
import { defineConfig } from "eslint/config";
import typescript from "typescript-eslint";

export default defineConfig(
  { ignores: ["dist", "src/wire.ts"] },
  js.configs.recommended,
  {
    files: ["src/**"],
    extends: [typescript.configs.strictTypeChecked],
    languageOptions: { parserOptions: { projectService: true } },
    rules: {
      "@typescript-eslint/no-confusing-void-expression": ["error", { ignoreArrowShorthand: true }],
      "@typescript-eslint/restrict-template-expressions": ["error", { allowNumber: true }],
    },
  },
  // The tests import the packed client, so their types are checked where that is installed.
  { files: ["test/**"], extends: [typescript.configs.strict] },
  { files: ["scripts/**"], languageOptions: { globals: { process: "readonly", URL: "readonly" } } },
);
