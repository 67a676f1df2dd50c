/** The cache helper against real Redis servers, with fences that the tests write in place of agents. */

import assert from 'node:assert/strict';
import { describe, test } from 'node:test';
import tls from 'node:tls';
import { inspect } from 'node:util';

import { Connection } from '../src/redis-connection.js';
import { RedisCache } from '../src/redis.js';
import { NOBODY, until } from './common.js';
import { COPY, FENCE, VALUE, fleet, proxyOf, skip, stopClock } from './redis-fleet.js';
import { MOVING, REPLICATED, scriptedClient, tableOf } from './rings.js';

describe('RedisCache', { skip }, () => {
  test('sets, gets and deletes binary values on every replica', async (t) => {
    const { c, open, copies } = await fleet(t);
    const cache = open();
    await cache.set(REPLICATED, new Uint8Array(VALUE), { ttlMs: 600_000 });
    assert.deepEqual(await cache.get(REPLICATED), VALUE);
    assert.ok((await c.pttl(REPLICATED)) > 0);
    await cache.delete(REPLICATED);
    assert.deepEqual(await copies(REPLICATED), [null, null, null]);
  });

  test('a large multi-get keeps order, misses and duplicates', async (t) => {
    const cache = (await fleet(t)).open();
    const keys = Array.from({ length: 20_000 }, (_, at) => `${at % 40}`);
    for (const key of keys.slice(0, 20)) await cache.set(key, key);
    assert.deepEqual(await cache.getMany(keys), keys.map((key) => (Number(key) < 20 ? Buffer.from(key) : null)));
    assert.deepEqual(await cache.getMany([]), []);
  });

  test('a lagging client refreshes before it writes or reads a moving slot', async (t) => {
    const { a, c, open, copies } = await fleet(t);
    await a.fence({ epoch: 8, 3: '8 1' });
    await open({}, [{}, { epoch: 8n, step: 3 }]).set(MOVING, 'v');
    assert.deepEqual(await copies(MOVING), ['v', null, 'v']);
    await c.set(MOVING, VALUE);
    assert.deepEqual(await open({}, [{}, { epoch: 9n, step: 7 }]).get(MOVING), VALUE);
    await assert.rejects(open({ timeoutMs: 100 }).get(MOVING), { name: 'CacheError' });
  });

  test('a write fails unless the incoming replica accepts it', async (t) => {
    const { c, open } = await fleet(t);
    await c.del(FENCE);
    await assert.rejects(open({ timeoutMs: 100 }, [{ step: 3 }]).delete(MOVING), { name: 'CacheError' });
  });

  test('hits on a moving slot probe the incoming replica', async (t) => {
    const { a, c, open } = await fleet(t);
    await Promise.all([a.mset(MOVING, 'v', REPLICATED, 'v'), c.hset(COPY, 3, 1)]);
    await open({}, [{ step: 3 }]).getMany([MOVING, REPLICATED]);
    assert.equal(await until(() => c.hget(COPY, 'misses')), '1');
  });

  test("a dead owner's keys miss once it is marked down, or with the option", async (t) => {
    const { open } = await fleet(t);
    const addresses = { a: NOBODY[0], b: NOBODY[0], c: NOBODY[0] };
    await assert.rejects(open({ addresses }).get(REPLICATED), { kind: 'unavailable' });
    await assert.rejects(open({ addresses }, [{ down: 'a' }]).get(REPLICATED), { kind: 'unavailable' });
    assert.equal(await open({ addresses, missOnFailure: true }).get(REPLICATED), null);
    const cache = open({ addresses, timeoutMs: 3_600_000 }, [{ down: 'abc' }]);
    assert.equal(await cache.get(REPLICATED), null);
    await assert.rejects(cache.set(REPLICATED, VALUE), { kind: 'unavailable' });
  });

  test('a failed owner that is down gets one probe per interval', async (t) => {
    const { a, open } = await fleet(t);
    const proxy = await proxyOf(t, a, (client) => client.destroy());
    const cache = open({ addresses: { a: proxy.address } }, [{ down: 'abc' }]);
    const advance = stopClock(t);
    await cache.set(REPLICATED, VALUE);
    await assert.rejects(cache.set(REPLICATED, 'held'));
    assert.equal(await cache.get(REPLICATED), null);
    advance(1_001);
    assert.deepEqual(await cache.get(REPLICATED), VALUE);
  });

  test('a down replica is skipped, but a down owner is not', async (t) => {
    const { a, b, c, open, copies } = await fleet(t);
    const cache = open({}, [{ down: 'ab' }]);
    await b.set(REPLICATED, 'old');
    await cache.set(REPLICATED, 'new');
    assert.deepEqual(await copies(REPLICATED), ['new', 'old', 'new']);
    await c.del(FENCE);
    assert.equal(`${await cache.get(REPLICATED)}`, 'new');
    await a.del(FENCE);
    assert.equal(await cache.get(REPLICATED), null);
  });

  test('reads fail over from a dead or frozen server', async (t) => {
    const { b, open } = await fleet(t);
    await open().set(REPLICATED, VALUE);
    const cache = open({ addresses: { a: NOBODY[0] } });
    assert.deepEqual(await cache.get(REPLICATED), VALUE);
    b.server.kill('SIGSTOP');
    assert.deepEqual(await cache.get(REPLICATED), VALUE);
    await assert.rejects(cache.get(MOVING), { kind: 'unavailable', message: /ECONNREFUSED/ });
  });

  test("another node's server is not used, and its connection is dropped", async (t) => {
    const { a, open } = await fleet(t);
    const { ring } = tableOf().snapshot;
    const cache = open({ redis: { connectionName: 'cache' } });
    await cache.set(MOVING, VALUE);
    const [first] = /id=\d+ (?=.* name=cache )/.exec(await a.client('LIST'));
    await a.fence({ holder: `${ring}/b` });
    await until(async () => {
      assert.equal(await cache.get(MOVING), null);
      return !(await a.client('LIST')).includes(first);
    });
  });

  test('survives a dropped connection and a flushed script cache', async (t) => {
    const { a, open } = await fleet(t);
    const cache = open();
    await cache.set(MOVING, 'old');
    await a.client('KILL', 'TYPE', 'normal');
    // A write that crosses the disconnection has an unknown outcome, so let the cache notice it first.
    await until(() => cache.get(MOVING).catch(() => null));
    await a.script('FLUSH');
    await cache.set(MOVING, VALUE);
    assert.deepEqual(await cache.get(MOVING), VALUE);
  });

  test('a write without a reply fails and is not sent again', async (t) => {
    const { a, b, open } = await fleet(t);
    for (const [node, redis] of Object.entries({ a, b })) {
      for (const hold of [() => {}, (client) => client.destroy()]) {
        const proxy = await proxyOf(t, redis, hold);
        const cache = open({ addresses: { [node]: proxy.address }, timeoutMs: 1_000, attemptTimeoutMs: 400 });
        await assert.rejects(cache.set(REPLICATED, 'held'), { kind: 'unavailable', message: /may still be applied/ });
        assert.equal(proxy.held, 1);
      }
    }
  });

  test('a write waits for a slow reply', async (t) => {
    const { a, open } = await fleet(t);
    const cache = open({ timeoutMs: 30_000, attemptTimeoutMs: 200 });
    await cache.set(MOVING, 'old');
    await a.config('RESETSTAT');
    await a.client('PAUSE', 600);
    await cache.set(MOVING, 'new');
    assert.match(await a.info('commandstats'), /cmdstat_evalsha:calls=1,/);
  });

  test('reports permanent errors without the password', async (t) => {
    const { a, open } = await fleet(t);
    await assert.rejects(open({ redis: { db: 99 } }).get(MOVING), { kind: 'failed', message: /DB index/ });
    await a.config('SET', 'requirepass', 'right', 'maxmemory', '1');
    await assert.rejects(open().get(MOVING), { kind: 'failed', message: /NOAUTH/ });
    await assert.rejects(open({ redis: { password: 'right' } }).set(MOVING, 'v'), { kind: 'failed', message: /OOM/ });
    const error = await open({ redis: { password: 'mistyped' } }).get(MOVING).catch((thrown) => thrown);
    assert.match(error.message, /WRONGPASS/);
    assert.doesNotMatch(inspect(error, { depth: null }), /mistyped/);
  });
});

test('the cache rejects bad input before it connects', async () => {
  const client = scriptedClient(tableOf());
  assert.throws(() => new RedisCache(client, { redis: { keyPrefix: 'p' } }), /keyPrefix/);
  assert.throws(() => new RedisCache(client, { addresses: { a: 'no-port' } }), /host:port/);
  const cache = new RedisCache(client);
  await assert.rejects(cache.delete(FENCE), /reserved/);
  await assert.rejects(cache.set('k', 1), /a value is/);
  await assert.rejects(cache.set('k', 'v', 60), /an object/);
  await assert.rejects(cache.set('k', 'v', { ttlMs: 0 }), /ttlMs/);
  await assert.rejects(cache.getMany('k'), /an array/);
  await assert.rejects(cache.deleteMany('k'), /an array/);
  await assert.rejects(cache.deleteMany(['k', FENCE]), /reserved/);
  await assert.rejects(cache.setMany({ k: 'v', last: 1 }), /a value is/);
  await assert.rejects(cache.setMany(['kv']), /item 0 is not a \[key, value\] pair/);
  for (const entries of ['kv', null, Promise.resolve({})]) await assert.rejects(cache.setMany(entries), /a plain object/);
  await assert.rejects(cache.add(FENCE, 'v'), /reserved/);
  await assert.rejects(cache.touch('k', { ttlMs: 0 }), /ttlMs/);
  await cache.setMany([]);
  await cache.deleteMany([]);
  await assert.rejects(cache.set('k', 'v'), /no service address/);
  await assert.rejects(cache.get('k'), /no service address/);
  cache.close();
  await assert.rejects(cache.get('k'), /closed/);
});

test('a partial chain is trusted unless overridden', async (t) => {
  const connect = t.mock.method(tls, 'connect', () => assert.fail('not dialed'));
  for (const [index, given] of [{}, { allowPartialTrustChain: false }].entries()) {
    const connection = new Connection(NOBODY[0], { redis: { tls: given }, timeoutMs: 100, attemptTimeoutMs: 100 });
    await until(() => connect.mock.callCount() > index);
    connection.close();
    assert.equal(connect.mock.calls[index].arguments[0].allowPartialTrustChain, index === 0);
  }
});
