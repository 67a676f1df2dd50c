// ioredis: strings, a pipeline of counters and a transaction across slots.

import assert from 'node:assert/strict';

import { Redis } from 'ioredis';

/** @param {string} url */
export function connect(url) {
  const client = new Redis(url).on('error', assert.ifError);
  return async (/** @type {number} */ n) => {
    const pipeline = client.pipeline();
    for (let index = 0; index < 16; index++) pipeline.incr(`ioredis:counter:${index}`);
    assert.deepEqual(await pipeline.exec(), Array(16).fill([null, n]));

    const [text, fields] = [`ioredis:${n}:a`, `ioredis:${n}:b`];
    assert.equal(await client.set(text, 'value', 'EX', 60), 'OK');
    assert.deepEqual(await client.multi().get(text).hincrby(fields, 'n', n).exec(), [
      [null, 'value'],
      [null, n],
    ]);
    assert.deepEqual(await client.hgetall(fields), { n: `${n}` });
    assert.equal(await client.del(text, fields), 2);
    assert.equal(await client.get(text), null);
  };
}
