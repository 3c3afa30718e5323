import js from "@eslint/js";
import { defineConfig } from "eslint/config";
import globals from "globals";

export default defineConfig(
  // The second pattern matches scripts without an extension.
  { files: ["**/*.{js,mjs,cjs}", "**/!(*.*)"], extends: [js.configs.recommended] },
  { ignores: ["tests/**"], languageOptions: { globals: globals.browser } },
  { files: ["tests/**"], languageOptions: { globals: globals.node } },
);
