/** Bytes that may be hostile: taken whole, or refused by name. */

import assert from 'node:assert/strict';
import { test } from 'node:test';

import * as delta from '../src/delta.js';
import * as messages from '../src/messages.js';
import { pack } from '../src/packing.js';
import { Malformed } from '../src/wire.js';
import { asWire, bent, fixture, fixtureBytes, opened, unhex, why, withSection } from './common.js';

const FLIPS = [0x01, 0x80, 0xff];
const FIXTURES = ['steady', 'transition'];

const flipped = (bytes, at, flip) => bytes.map((byte, place) => (place === at ? byte ^ flip : byte));

test("the servers' fixtures open, and are written as they were read", async () => {
  for (const name of FIXTURES) {
    const table = opened(await fixture(name));
    assert.equal(table.place.epoch, 7n);
    for (let slot = 0; slot < table.slotCount; slot++) {
      const nodes = table.nodesOf(slot);
      assert.equal(new Set(nodes).size, nodes.length);
    }
    assert.deepEqual(messages.SNAPSHOT_BYTES.encode(table.message), await fixtureBytes(name));
  }
});

test('every flipped byte and every truncation is refused', async () => {
  for (const name of FIXTURES) {
    const good = await fixtureBytes(name), same = await fixture(name);
    const refuse = (bytes) => {
      let message;
      try {
        message = messages.SNAPSHOT_BYTES.decode(bytes);
      } catch (error) {
        assert.ok(error instanceof Malformed, error);
        return;
      }
      // A field that is not known may come and go: then the message is the same.
      const changed = !messages.SNAPSHOT_BYTES.encode(message).equals(messages.SNAPSHOT_BYTES.encode(same));
      if (changed) assert.notEqual(why(message), null, bytes.toString('hex'));
    };
    for (let at = 0; at < good.length; at++) {
      for (const flip of FLIPS) refuse(flipped(good, at, flip));
      refuse(good.subarray(0, at));
    }
  }
});

test('a mistaken sender is refused or makes sense', async () => {
  const good = await fixture('transition');
  good.sections.forEach((section, at) => {
    for (let place = 0; place < section.length; place++) {
      // Anything but Refused is thrown on, and is an error here.
      for (const flip of FLIPS) why(withSection(good, at, flipped(section, place, flip)));
      why(withSection(good, at, section.subarray(0, place)));
    }
  });
});

test('a jump is no damage, and a restored backup begins anew', async () => {
  const good = await fixture(), held = opened(good).place;
  assert.equal(why(bent(good, { epoch: 8n, previousChecksum: unhex(held.checksum) }), { held }), null);
  assert.equal(why(bent(good, { epoch: 9n }), { held }), null);
  assert.equal(why(bent(good, { generation: 2n, epoch: 1n }), { held }), null);
  assert.equal(why(bent(good, { epoch: 8n }), { held }), 'predecessor');
});

// -- deltas ---------------------------------------------------------------------------------------------

test('slots that are named and did not change are packed as the server packs them', async () => {
  const base = await fixture('transition'), table = opened(base);
  const { flat, replication } = table.snapshot;
  const gaps = Array.from({ length: flat.length / replication.rf }, (_, at) => (at ? 1 : 0));
  const to = bent(base, { epoch: 8n, previousChecksum: base.checksum });
  const message = messages.DELTA.encode({
    base: asWire(table),
    checksum: to.checksum,
    format: to.format,
    header: to.sections[0],
    slots: { gaps, ...pack(flat) },
  });
  assert.deepEqual(delta.apply(table, messages.DELTA.decode(message)), to);
});
