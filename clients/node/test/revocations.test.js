import assert from 'node:assert/strict';
import { mkdtempSync, rmSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { test } from 'node:test';

import { Revocations } from '../src/revocations.js';

const CLUSTER = '07'.repeat(16);

test('clients that share a directory keep the newest revocations', async (t) => {
  const directory = mkdtempSync(join(tmpdir(), 'annulus-'));
  t.after(() => rmSync(directory, { recursive: true }));
  const saves = [8n, 7n, 6n, 5n, 4n, 3n, 2n, 1n].map((version) => {
    const client = new Revocations(directory);
    client.learn(CLUSTER, { identities: [`relay/r${version}`], history: 0n, version });
    return client.save();
  });
  await Promise.all(saves);
  const restarted = new Revocations(directory);
  restarted.learn(CLUSTER);
  assert.ok(restarted.has('relay/r8'));
});
