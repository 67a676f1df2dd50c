// The client's use of protobufjs.

import assert from 'node:assert/strict';
import { test } from 'node:test';

import * as messages from '../src/messages.js';
import { Malformed } from '../src/wire.js';
import { fixture, opened, unhex, why, withSection } from './common.js';

test('sections are encoded as the server encodes them', async () => {
  const message = await fixture('transition');
  const members = opened(message).snapshot.members.map(() => messages.MEMBER_SECTION);
  const codecs = [messages.SNAPSHOT_HEADER, ...members, messages.SLOT_SECTION, messages.TARGET_SECTION];
  assert.deepEqual(
    codecs.map((codec, at) => codec.encode(codec.decode(message.sections[at]))),
    message.sections,
  );
});

test('64-bit numbers keep every bit', () => {
  for (const seed of [0n, 2n ** 53n + 1n, 2n ** 64n - 1n]) {
    assert.equal(messages.SNAPSHOT_HEADER.decode(messages.SNAPSHOT_HEADER.encode({ seed })).seed, seed);
  }
});

test('the last value of a field wins', () => {
  assert.equal(messages.SLOT_SECTION.decode(unhex('08010802')).first, 2);
});

test('invalid UTF-8 is malformed, and a byte order mark is text', () => {
  assert.throws(() => messages.MEMBER_SECTION.decode(unhex('0a02c328')), Malformed);
  assert.equal(messages.MEMBER_SECTION.decode(unhex('0a03efbbbf')).nodeId, '\ufeff');
});

test('a malformed strategy does not affect routing', async () => {
  const good = await fixture();
  assert.equal(why(withSection(good, 0, Buffer.concat([good.sections[0], unhex('9a0102c328')]))), null);
});

test('too many sections are refused', async () => {
  const sections = Array(messages.MAX_SECTIONS + 1).fill(Buffer.from('x'));
  assert.equal(why({ ...(await fixture()), sections }), 'length');
});
