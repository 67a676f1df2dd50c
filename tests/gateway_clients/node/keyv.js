// Keyv: single and bulk operations, iteration and clearing.

import assert from 'node:assert/strict';

import KeyvRedis from '@keyv/redis';
import { Keyv } from 'keyv';

/** @param {string} url */
export function connect(url) {
  // Keyv turns an error into a miss and an event. Clearing covers one namespace.
  const counters = new Keyv(new KeyvRedis(url));
  const pages = new Keyv(new KeyvRedis(url), { namespace: 'pages' });
  for (const keyv of [counters, pages]) keyv.on('error', assert.ifError);
  return async (/** @type {number} */ n) => {
    for (let index = 0; index < 16; index++) {
      const count = ((await counters.get(`keyv:counter:${index}`)) ?? 0) + 1;
      assert.equal(count, n);
      assert.equal(await counters.set(`keyv:counter:${index}`, count), true);
    }

    const keys = Array.from({ length: 8 }, (_, index) => `${n}:${index}`);
    await pages.setMany(keys.map((key) => ({ key, value: key, ttl: 60_000 })));
    assert.deepEqual(await pages.getMany(keys), keys);
    assert.equal(await pages.delete(keys[0]), true);
    assert.equal(await pages.has(keys[0]), false);
    const found = new Set();
    for await (const [, value] of pages.iterator()) found.add(value);
    assert.deepEqual(found, new Set(keys.slice(1)));
    await pages.clear();
    assert.deepEqual(await pages.getMany(keys), Array(8).fill(undefined));
  };
}
