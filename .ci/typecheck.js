// Usage: node typecheck.js FILE..
// `tsc --strict --checkJs` for the named files only. The tsc command also reports errors in
// imported files, and some of those predate type checking.

import { join } from 'node:path';

import ts from 'typescript';

const files = process.argv.slice(2);
/** @type {ts.CompilerOptions} */
const options = {
  allowJs: true,
  checkJs: true,
  strict: true,
  noEmit: true,
  module: ts.ModuleKind.NodeNext,
  target: ts.ScriptTarget.ES2023,
  typeRoots: [join(import.meta.dirname, 'node_modules/@types')],
  types: ['node'],
};
const program = ts.createProgram(files, options);
const errors = files.flatMap((file) => ts.getPreEmitDiagnostics(program, program.getSourceFile(file)));
process.stderr.write(ts.formatDiagnostics(errors, ts.createCompilerHost(options)));
process.exitCode = errors.length > 0 ? 1 : 0;
