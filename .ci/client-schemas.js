// Usage: node .ci/client-schemas.js [--check]
// Regenerates the protobuf schemas of the Python and Node.js clients from proto/, or checks that they are current.

import { execFileSync } from 'node:child_process';
import { existsSync, readFileSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { parseArgs } from 'node:util';

import protobuf from 'protobufjs';
import 'protobufjs/ext/descriptor.js';

const ROOT = join(import.meta.dirname, '..');
const COMMAND = 'node .ci/client-schemas.js';
// The Watch service refers to the sections of a snapshot only as bytes.
const TYPES = ['Watch', 'SnapshotHeader', 'MemberSection', 'SlotSection', 'TargetSection'];

const { values } = parseArgs({ options: { check: { type: 'boolean' } } });
const descriptors = execFileSync(join(import.meta.dirname, 'node_modules/.bin/buf'), [
  'build',
  join(ROOT, 'proto'),
  '--as-file-descriptor-set',
  '--exclude-source-info',
  '--output=-',
  ...TYPES.map((name) => `--type=annulus.v1.${name}`),
]);

// Both are modules, which bundlers include without configuration.
const outputs = {
  'clients/node/src/generated/schema.json': `${JSON.stringify(protobuf.Root.fromDescriptor(descriptors), null, 2)}\n`,
  'clients/python/annulus/generated/schema.py': `"""Generated from proto/ by \`\`${COMMAND}\`\`. Do not edit."""

FILE_DESCRIPTOR_SET = bytes.fromhex("""
${descriptors.toString('hex').match(/.{1,88}/g)?.join('\n')}
""")
`,
};

for (const [name, content] of Object.entries(outputs)) {
  const path = join(ROOT, name);
  if (!values.check) {
    writeFileSync(path, content);
  } else if (!existsSync(path) || readFileSync(path, 'utf8') !== content) {
    console.error(`${name} is out of date; run: ${COMMAND}`);
    process.exitCode = 1;
  }
}
