import assert from 'node:assert/strict';
import { test } from 'node:test';

import { SlotKeys } from '../src/slot-keys.js';
import { TestRing } from '../src/testing.js';
import { bent, fixture, opened } from './common.js';

test("each slot's key routes to it", () => {
  const ring = new TestRing(['a'], { slotBits: 9 });
  for (let slot = 0; slot < 512; slot++) assert.equal(ring.lookup(ring.slotKey(slot)).slot, slot);
  for (const slot of [512, -1, 1.5, NaN]) assert.throws(() => ring.slotKey(slot), /slots 0 to 511/);
  assert.throws(() => ring.slotKey('1'), TypeError);
});

test('keys follow the hash, seed, tags and slot count', async () => {
  const [keys, steady] = [new SlotKeys(), await fixture()];
  const layouts = [['xxh3-64', 0n], ['xxh3-64', 7n], ['md5-64', 7n], ['md5-64+tags', 7n]];
  const tables = layouts.map(([hash, seed]) => opened(bent(steady, { hash, seed })));
  for (const table of [new TestRing(['a']).table(), ...tables]) {
    for (let slot = 0; slot < table.slotCount; slot++) {
      assert.equal(table.lookup(keys.find(table.snapshot, slot)).slot, slot);
    }
  }
});
