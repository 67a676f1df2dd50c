/** Bytes that may be hostile: taken whole, or refused by name. */

import assert from 'node:assert/strict';
import { test } from 'node:test';

import * as delta from '../src/delta.js';
import * as messages from '../src/messages.js';
import { pack } from '../src/packing.js';
import { Malformed, Shape, list, one } from '../src/wire.js';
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

test('messages are read strictly', () => {
  const inner = new Shape('Inner', { 1: one('number', 'u32') });
  const shape = new Shape('Outer', {
    1: one('small', 'u32'),
    2: one('large', 'u64'),
    3: one('kind', 'enum'),
    4: one('yes', 'bool'),
    5: one('text', 'text'),
    6: list('few', 'u32', 2),
    7: one('inner', inner),
  });
  const read = (hex) => ({ ...shape.decode(unhex(hex)) });
  const empty = { small: 0, large: 0n, kind: 0, yes: false, text: '', few: [], inner: null };
  assert.deepEqual(read(''), empty);
  assert.deepEqual(read('08ffffffff0f'), { ...empty, small: 0xffffffff });
  assert.deepEqual(read('10ffffffffffffffffff01'), { ...empty, large: 2n ** 64n - 1n });
  assert.deepEqual(read('10818080808010'), { ...empty, large: 2n ** 39n + 1n });
  assert.deepEqual(read('18ffffffffffffffffff01'), { ...empty, kind: -1 });
  assert.deepEqual(read('20808001'), { ...empty, yes: true });
  assert.deepEqual(read('2a03efbbbf'), { ...empty, text: '\ufeff' }, 'a byte order mark is text');
  assert.deepEqual(read('30013002'), { ...empty, few: [1, 2] }, 'one by one');
  assert.deepEqual(read('32020102'), { ...empty, few: [1, 2] }, 'packed');
  assert.deepEqual(read('3a020805'), { ...empty, inner: { number: 5 } });
  // Fields 100 to 103, of every wire type that is passed over.
  assert.deepEqual(read('a00601a9060102030405060708b20601ffbd0601020304'), empty);
  const bad = {
    '08': 'ends inside a number',
    '088080808010': 'above its 32 bits',
    '10ffffffffffffffffff02': 'above 64 bits',
    '10ffffffffffffffffffff01': 'more than ten bytes',
    '1880808080801f': 'above its 32 bits',
    '08010802': 'field small twice',
    '0a00': 'field small of wire type 2',
    '2801': 'field text of wire type 0',
    '2a02c328': 'field text is not valid UTF-8',
    '2a05': 'ends inside field text',
    '2affffffffff7f': 'ends inside field text',
    '3203010203': 'more than 2 elements',
    '300130023003': 'more than 2 elements',
    '3a0108': 'Inner: ends inside a number',
    '0001': 'a field whose number is none',
    'a30601': 'of wire type 3',
    'a9060102': 'ends inside field 101',
  };
  for (const [hex, told] of Object.entries(bad)) {
    assert.throws(() => read(hex), (error) => error instanceof Malformed && error.message.includes(told), hex);
  }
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
