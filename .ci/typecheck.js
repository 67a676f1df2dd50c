// Usage: node typecheck.js FILE..
// `tsc --strict --checkJs` for the named files only. The tsc command also reports errors in
// imported files, and some of those predate type checking.

import { join, resolve } from 'node:path';

import { ScriptTarget } from 'typescript/ast';
import { API, formatDiagnostics, ModuleKind } from 'typescript/sync';

const files = process.argv.slice(2).map((file) => resolve(file));
const api = new API();
const program = api.createProgram(files, {
  allowJs: true,
  checkJs: true,
  strict: true,
  noEmit: true,
  module: ModuleKind.NodeNext,
  target: ScriptTarget.ESNext,
  typeRoots: [join(import.meta.dirname, 'node_modules/@types')],
  types: ['node'],
});
const errors = [
  ...program.getProgramDiagnostics(),
  ...program.getGlobalDiagnostics(),
  ...files.flatMap((file) => [...program.getSyntacticDiagnostics(file), ...program.getSemanticDiagnostics(file)]),
];
process.stderr.write(formatDiagnostics(errors, program));
api.close();
process.exitCode = errors.length > 0 ? 1 : 0;
