import assert from 'node:assert/strict';
import { readFile, writeFile } from 'node:fs/promises';
import { join } from 'node:path';
import { test } from 'node:test';

import { Client } from '../src/index.js';
import { SNAPSHOT_BYTES } from '../src/messages.js';
import { NOBODY, bent, fixture, folderOf } from './common.js';

test('a cache file from a newer version is not loaded and stays in place', async (t) => {
  const directory = await folderOf(t);
  const path = join(directory, 'orders.snapshot');
  const content = Buffer.from(SNAPSHOT_BYTES.encode(bent(await fixture(), { format: 2 })));
  await writeFile(path, content);
  const client = new Client(NOBODY, 'orders', { directory });
  t.after(() => client.close());
  assert.deepEqual(client.status().refused, { format: 1 });
  assert.deepEqual(await readFile(path), content);
});
