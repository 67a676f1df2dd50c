// connect-redis: every method of an express-session store.

import assert from 'node:assert/strict';

import { RedisStore } from 'connect-redis';
import session from 'express-session';
import { createClient } from 'redis';

/** @param {number} views */
const newSession = (views) => ({ cookie: new session.Cookie(), views });

/** @param {string} url */
export async function connect(url) {
  const client = await createClient({ url }).connect();
  const counters = new RedisStore({ client });
  // Listing and clearing cover one prefix.
  const guests = new RedisStore({ client, prefix: 'guest:' });
  return async (/** @type {number} */ n) => {
    for (let index = 0; index < 16; index++) {
      const id = `connect-redis:counter:${index}`;
      const views = ((await counters.get(id))?.views ?? 0) + 1;
      assert.equal(views, n);
      await counters.set(id, newSession(views));
    }

    const ids = Array.from({ length: 8 }, (_, index) => `${n}:${index}`);
    for (const id of ids) await guests.set(id, newSession(n));
    await guests.touch(ids[1], newSession(n));
    await guests.destroy(ids[0]);
    assert.equal(await guests.get(ids[0]), null);
    /** @type {{id: string}[]} */
    const all = await guests.all();
    assert.deepEqual(new Set(all.map(({ id }) => id)), new Set(ids.slice(1)));
    await guests.clear();
    assert.equal(await guests.length(), 0);
  };
}
