// Usage: node caller.mjs ENDPOINT RING TIMEOUT_MS
// Runs the requests of callers.py through the Node.js cache helper, one JSON line each.

import { createInterface } from 'node:readline';

import { Client } from '../../clients/node/src/index.js';
import { RedisCache } from '../../clients/node/src/redis.js';

const [endpoint, ring, timeout] = process.argv.slice(2);
const timeoutMs = Number(timeout);
const client = /** @type {import('../../clients/node/index.js').Client} */ (
  /** @type {unknown} */ (new Client([endpoint], ring))
);
await client.waitFor(1, timeoutMs);

const tables = [client.table()];
let held = tables[0];
let refreshed = false;
const cache = new RedisCache(
  {
    table: () => (refreshed ? client.table() : held),
    refresh: (table, waitMs) => {
      refreshed = true;
      return client.refresh(table, waitMs);
    },
  },
  { timeoutMs, attemptTimeoutMs: timeoutMs },
);

for await (const line of createInterface({ input: process.stdin })) {
  const [operation, keys, values, lag, ttl] = JSON.parse(line);
  if (client.table() !== tables[0]) tables.unshift(client.table());
  held = tables[Math.min(lag, tables.length - 1)];
  refreshed = false;

  /** @type {(Buffer | null)[]} */
  let found = [];
  if (operation === 'get') found = [await cache.get(keys[0])];
  if (operation === 'get_many') found = await cache.getMany(keys);
  if (operation === 'set') await cache.set(keys[0], values[0]);
  if (operation === 'set_many') await cache.setMany(Array.from(keys, (key, at) => [key, values[at]]));
  if (operation === 'delete') await cache.delete(keys[0]);
  if (operation === 'delete_many') await cache.deleteMany(keys);
  let applied = true;
  if (operation === 'try_set') applied = await cache.set(keys[0], values[0]).then(() => true, () => false);
  if (operation === 'add') applied = await cache.add(keys[0], values[0]);
  if (operation === 'touch') applied = await cache.touch(keys[0], { ttlMs: ttl * 1_000 });
  console.log(JSON.stringify([found.map((entry) => entry?.toString() ?? null), applied, refreshed]));
}
await cache.close();
await client.close();
