import js from '@eslint/js';
import globals from 'globals';

const page = 'cli/src/ui/assets/**';

export default [
  js.configs.recommended,
  { ignores: [page], languageOptions: { globals: globals.node } },
  { files: [page, 'tests/browser/**'], languageOptions: { globals: globals.browser } },
];
