// rate-limiter-flexible on ioredis, its default client: consuming points is a script.

import assert from 'node:assert/strict';

import { Redis } from 'ioredis';
import { RateLimiterRedis } from 'rate-limiter-flexible';

const QUOTA = 100_000;

/** @param {string} url */
export function connect(url) {
  const storeClient = new Redis(url).on('error', assert.ifError);
  const limiter = new RateLimiterRedis({ storeClient, points: QUOTA, duration: 3600 });
  return async (/** @type {number} */ n) => {
    for (let index = 0; index < 16; index++) {
      const { consumedPoints } = await limiter.consume(`rate-limiter-flexible:counter:${index}`);
      assert.equal(consumedPoints, n);
    }

    const user = `user:${n}`;
    assert.equal((await limiter.consume(user, QUOTA)).remainingPoints, 0);
    await assert.rejects(limiter.consume(user), { consumedPoints: QUOTA + 1 });
    assert.ok(Number((await limiter.get(user))?.msBeforeNext) > 0);
    assert.equal(await limiter.delete(user), true);
    assert.equal(await limiter.get(user), null);
  };
}
