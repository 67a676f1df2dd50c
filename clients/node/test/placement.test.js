import assert from 'node:assert/strict';
import { test } from 'node:test';

import { Current } from '../src/current.js';
import { DELTA } from '../src/messages.js';
import { cases, fixture, hex64, opened, unhex, withSection } from './common.js';

const KEY = Buffer.from('k');

/** A table whose first members have these packed tokens. */
async function withTokens(...members) {
  let message = await fixture();
  members.forEach((packed, at) => {
    const field = Buffer.from([(9 << 3) | 2, packed.length, ...packed]);
    message = withSection(message, at + 1, Buffer.concat([message.sections[at + 1], field]));
  });
  return opened(message);
}

test('strategies and tokens match the vectors', () => {
  let current;
  for (const { name, format, checksum, sections, delta, ...expected } of cases('strategies.json')) {
    if (delta) {
      current.offerDelta(DELTA.decode(unhex(delta)));
    } else {
      current = new Current(expected.header.ring);
      current.offer({ format, checksum: unhex(checksum), sections: sections.map(unhex) });
    }
    const { table } = current;
    const { strategy, tokenCount, tokens, buckets } = table.placement;
    assert.deepEqual([strategy, tokenCount], [expected.strategy, expected.token_count], name);
    assert.deepEqual([...tokens].map(([node, own]) => [node, own.map(hex64)]), Object.entries(expected.tokens), name);
    assert.deepEqual(Object.fromEntries(buckets), expected.buckets, name);
    for (const { key, slot, nodes } of expected.lookups) {
      assert.deepEqual(table.lookup(unhex(key)).nodes.map((node) => node.nodeId), nodes, name);
      const found = table.tokenOf(unhex(key));
      assert.deepEqual(found && [hex64(found.token), found.nodeId], expected.slot_tokens[slot], name);
    }
  }
});

test('a slots ring has no tokens', async () => {
  const { placement } = await withTokens();
  assert.deepEqual(placement, { strategy: 'slots', tokenCount: 0, tokens: new Map(), buckets: new Map() });
});

test('equal tokens go to the first node', async () => {
  assert.deepEqual((await withTokens([5], [5])).tokenOf(KEY), { token: 5n, nodeId: 'a' });
});

test('malformed tokens do not affect routing', async () => {
  for (const packed of [[2, 1], [0x80]]) {
    const table = await withTokens(packed);
    assert.deepEqual(table.lookup(KEY), (await withTokens()).lookup(KEY));
    assert.throws(() => table.tokenOf(KEY), { why: 'malformed' });
  }
});
