// node-redis: strings, concurrent counters, and replies that have types of their own in RESP3.

import assert from 'node:assert/strict';

import { createClient } from 'redis';

/** @param {string} url */
export async function connect(url) {
  const client = await createClient({ url }).connect();
  return async (/** @type {number} */ n) => {
    const counts = Array.from({ length: 16 }, (_, index) => client.incr(`node-redis:counter:${index}`));
    assert.deepEqual(await Promise.all(counts), Array(16).fill(n));

    const [text, fields, scores] = ['a', 'b', 'c'].map((name) => `node-redis:${n}:${name}`);
    assert.equal(await client.set(text, 'value'), 'OK');
    const transaction = client.multi().get(text).hIncrBy(fields, 'n', n).zIncrBy(scores, 1.5, 'x');
    assert.deepEqual(await transaction.exec(), ['value', n, 1.5]);
    assert.deepEqual({ ...(await client.hGetAll(fields)) }, { n: `${n}` });
    assert.equal(await client.del([text, fields, scores]), 3);
    assert.equal(await client.get(text), null);
  };
}
