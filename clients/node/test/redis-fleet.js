/** Real Redis servers for the cache's tests, with fences that the tests write in place of agents. */

import { spawn, spawnSync } from 'node:child_process';
import { once } from 'node:events';
import { mkdir } from 'node:fs/promises';
import { connect, createServer } from 'node:net';
import { join } from 'node:path';

import { Redis } from 'ioredis';

import { RedisCache } from '../src/redis.js';
import { folderOf, freeEndpoints, until } from './common.js';
import { scriptedClient, tableOf } from './rings.js';

export const FENCE = 'annulus:fence';
export const COPY = 'annulus:copy';
export const VALUE = Buffer.from([0, 0xff, 13, 10]);
const PROGRAM = process.env.REDIS_SERVER ?? 'redis-server';
export const skip = spawnSync(PROGRAM, ['--version']).error ? `${PROGRAM} is not installed` : false;

async function startRedis(t, address, node) {
  const [host, port] = address.split(':');
  const cwd = await folderOf(t);
  const server = spawn(PROGRAM, ['--bind', host, '--port', port, '--save', ''], { cwd, stdio: 'ignore' });
  const exited = once(server, 'exit');
  const redis = new Redis({ host, port, retryStrategy: () => 10, maxRetriesPerRequest: 3_000 }).on('error', () => {});
  t.after(() => {
    redis.disconnect();
    server.kill('SIGKILL');
    return exited;
  });
  const { ring, clusterId, members } = tableOf().snapshot;
  const { incarnation } = members.find(({ nodeId }) => nodeId === node);

  /** Writes the node's fence for the server's present identity, with `changes`. */
  async function fence(changes = {}) {
    const info = await redis.info();
    const fields = {
      ...{ run: /run_id:(\w+)/.exec(info)[1], replid: /master_replid:(\w+)/.exec(info)[1] },
      ...{ holder: `${ring}/${node}`, clusterId, incarnation, generation: 1, epoch: 7, down: 0, converting: 0 },
    };
    const head = Object.keys(fields).map((name) => changes[name] ?? fields[name]);
    const all = { ...fields, lineage: `${head[3]} ${head[4]} xxh3 0`, head: head.join(' '), ...Array(4).fill('7 1'), ...changes };
    await redis.multi().del(FENCE).hset(FENCE, Object.entries(all).filter(([, value]) => value !== null).flat()).exec();
  }

  /** How often the server has run `command`. */
  async function calls(command) {
    return Number(new RegExp(`cmdstat_${command}:calls=(\\d+)`).exec(await redis.info('commandstats'))?.[1] ?? 0);
  }

  /** Makes the server refuse writes with MISCONF. */
  async function failSnapshot() {
    await mkdir(join(cwd, 'dump.rdb'));
    await redis.config('SET', 'save', '3600 1');
    await redis.bgsave();
    await until(async () => (await redis.info('persistence')).includes('rdb_last_bgsave_status:err'));
  }

  await fence();
  return Object.assign(redis, { server, fence, calls, failSnapshot });
}

/** Forwards to `redis`, but calls `hold` in place of a request that has the argument `held`. */
export async function proxyOf(t, redis, hold, held = 'held') {
  const proxy = { held: 0 };
  const listener = createServer((client) => {
    const server = connect(Number(redis.options.port), redis.options.host).on('error', () => {});
    server.pipe(client);
    client.on('error', () => {}).on('close', () => server.destroy());
    client.on('data', (data) => {
      if (!data.includes(`\n${held}\r`)) return server.write(data);
      proxy.held += 1;
      return hold(client, () => server.write(data));
    });
  });
  await once(listener.listen(0, '127.0.0.1'), 'listening');
  t.after(() => listener.close());
  return Object.assign(proxy, { address: `127.0.0.1:${listener.address().port}` });
}

export async function fleet(t) {
  const services = await freeEndpoints(3);
  const [a, b, c] = await Promise.all(services.map((address, at) => startRedis(t, address, 'abc'[at])));
  function open(options = {}, rings = [{}]) {
    const client = scriptedClient(...rings.map((ring) => tableOf({ services, ...ring })));
    const cache = new RedisCache(client, options);
    t.after(() => cache.close());
    return Object.assign(cache, { client });
  }
  return { a, b, c, open, copies: (key) => Promise.all([a, b, c].map((redis) => redis.get(key))) };
}

/** Stops the cache's clock. The returned function advances it by some milliseconds. */
export function stopClock(t) {
  let now = performance.now();
  t.mock.method(performance, 'now', () => now);
  return (ms) => (now += ms);
}
