import assert from 'node:assert/strict';
import { test } from 'node:test';

import { SNAPSHOT_BYTES, STEPS } from '../src/messages.js';
import { bent, cases, fixture, hex64, opened, unhex, why } from './common.js';
import { MOVING, REPLICATED, tableOf } from './rings.js';

const names = (members) => members.map(({ nodeId }) => nodeId).join('');

test('string keys are UTF-8', () => {
  const table = tableOf();
  for (const key of ['', 'größe', '\u{1f600}']) assert.equal(table.lookup(key).hash, table.lookup(Buffer.from(key)).hash);
  assert.throws(() => table.lookup('\ud83d'), /lone surrogate/);
});

test('read and write sets follow the step', () => {
  for (const [step, name] of STEPS) {
    const table = tableOf({ step });
    const { readSet, writeSet } = table.lookup(MOVING);
    assert.equal(names(readSet), name === 'switched' ? 'c' : 'a', name);
    assert.equal(names(writeSet), name === 'prepared' ? 'a' : 'ac', name);
    assert.equal(names(table.lookup(REPLICATED).writeSet), 'abc', name);
  }
});

test('a read set shorter than rf is under-replicated', () => {
  const table = tableOf({ down: 'b' });
  assert.deepEqual([MOVING, REPLICATED].map((key) => table.lookup(key).underReplicated), [true, false]);
});

test('services and hash tags match the vectors', () => {
  for (const { name, ring, snapshot, services, lookups } of cases('services.json')) {
    const table = opened(SNAPSHOT_BYTES.decode(unhex(snapshot)), { ring });
    for (const { nodeId, service } of table.snapshot.members) assert.equal(service, services[nodeId] ?? null, name);
    for (const { key, hash, slot, owner } of lookups) {
      const found = table.lookup(unhex(key));
      assert.deepEqual([hex64(found.hash), found.slot, found.owner.nodeId], [hash, slot, owner], `${name} ${key}`);
    }
  }
});

test('a bad service address or hash suffix is refused', async () => {
  assert.throws(() => tableOf({ services: ['no-port'] }), { why: 'malformed' });
  assert.equal(why(bent(await fixture(), { hash: 'xxh3-64+tags+tags' })), 'unknown_hash');
});
