// The client opens the cache files and the ring export that the release wrote.

import assert from 'node:assert/strict';
import { once } from 'node:events';
import { copyFile, mkdtemp, readFile, rm } from 'node:fs/promises';
import { createServer } from 'node:net';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { test } from 'node:test';
import { fileURLToPath } from 'node:url';

import { Client } from '../src/index.js';
import { unhex } from './common.js';

const FIXTURES = fileURLToPath(new URL('../../../tests/compatibility/fixtures/format-1', import.meta.url));
const { ring, current, previous } = JSON.parse(await readFile(join(FIXTURES, 'clients.json'), 'utf8'));

/** Returns a loopback endpoint that drops every connection. */
async function unavailableEndpoint(t) {
  const server = createServer((socket) => socket.destroy()).listen(0, '127.0.0.1');
  t.after(() => server.close());
  await once(server, 'listening');
  return `127.0.0.1:${server.address().port}`;
}

function assertRoutes(client, expected) {
  const { epoch, checksum } = client.table().place;
  assert.equal(epoch, BigInt(expected.epoch));
  assert.equal(checksum, expected.checksum);
  for (const [key, replicas] of Object.entries(expected.replicas)) {
    const found = client.lookup(unhex(key)).nodes.map((node) => node.nodeId);
    assert.deepEqual(found, replicas, `key ${key}`);
  }
}

for (const writer of ['rust', 'python', 'node']) {
  for (const [file, expected] of [
    [`${ring}.snapshot`, current],
    [`${ring}.snapshot.previous`, previous],
  ]) {
    test(`starts from the ${writer} client's recorded ${file} without a server`, async (t) => {
      const directory = await mkdtemp(join(tmpdir(), 'annulus-'));
      t.after(() => rm(directory, { recursive: true }));
      await copyFile(join(FIXTURES, 'clients', writer, file), join(directory, file));
      const client = new Client([await unavailableEndpoint(t)], ring, { directory });
      t.after(() => client.close());
      assertRoutes(client, expected);
    });
  }
}

test('routes by a recorded ring export', (t) => {
  const client = new Client([], ring, { file: join(FIXTURES, 'clients/export.snapshot') });
  t.after(() => client.close());
  assertRoutes(client, current);
});
