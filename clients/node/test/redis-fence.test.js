/** Which servers the cache trusts, and how it reads from them. */

import assert from 'node:assert/strict';
import { describe, test } from 'node:test';

import { Deadline } from '../src/deadline.js';
import { Server } from '../src/redis-server.js';
import { NOBODY } from './common.js';
import { FENCE, VALUE, fleet, proxyOf, skip, stopClock } from './redis-fleet.js';
import { MOVING, REPLICATED, tableOf } from './rings.js';

const UNFENCED = { kind: 'unready', message: /agent.*address.*database 0.*role/ };
const RELEASED_ACL = 'hello eval evalsha script|load info exists unlink hget hmget hset hdel hexists get set time hincrby';

/** The primary never answers, so the server keeps its fence and entries. */
const demote = (redis) => redis.replicaof(...NOBODY[0].split(':'));
const promote = (redis) => redis.replicaof('NO', 'ONE');

// A stopped clock also stops the cache's deadlines, hence the timeout.
describe('RedisCache and the fence', { skip, timeout: 120_000 }, () => {
  test('reads run no script, and check the role once per 100 ms', async (t) => {
    const { a, open } = await fleet(t);
    const advance = stopClock(t);
    const cache = open();
    await a.set(MOVING, VALUE);
    await cache.get(MOVING);
    await a.config('RESETSTAT');
    advance(101);
    const found = await Promise.all(Array.from({ length: 20 }, () => cache.get(MOVING)));
    assert.deepEqual(found, Array(20).fill(VALUE));
    assert.deepEqual([await a.calls('info'), await a.calls('exec'), await a.calls('evalsha')], [1, 20, 0]);
  });

  test('the transaction and the script agree on every rule', async (t) => {
    const { a } = await fleet(t);
    await demote(a);
    await promote(a);
    await a.set(MOVING, VALUE);
    const options = { timeoutMs: 30_000, attemptTimeoutMs: 30_000, redis: {} };
    const server = new Server('a', `${a.options.host}:${a.options.port}`, options);
    t.after(() => server.close());
    const entries = [{ key: Buffer.from(REPLICATED), slot: 0 }, { key: Buffer.from(MOVING), slot: 3 }];
    const [unfenced, stale, unready] = [/has no fence/, /rejected epoch/, /is not ready/];
    for (const [fence, ring, expected] of [
      [{}, {}],
      [{ run: 'another' }, {}, unfenced],
      [{ replid: '0'.repeat(40) }, {}, unfenced],
      [{ holder: 'another/a' }, {}, unfenced],
      [{ clusterId: 'f'.repeat(32) }, {}, unfenced],
      [{ incarnation: 999 }, {}, unfenced],
      [{ generation: 2, converting: 1 }, {}, stale],
      [{ generation: 0 }, {}, unready],
      [{ converting: 1 }, {}, unready],
      [{ 3: null }, {}, unready],
      [{ 3: null, epoch: 8 }, {}, stale],
      [{ epoch: 8 }, {}],
      [{ epoch: 8, 3: '8 0' }, {}, stale],
      [{ 0: null, 3: '8 0' }, {}, unready],
      [{}, { epoch: 8n }],
      [{ down: 1 }, { down: 'a' }],
      [{ down: 1 }, { epoch: 8n }, unready],
      [{}, { epoch: 8n, down: 'a' }, unready],
      [{ down: 1, 0: '7 0', 3: '7 0' }, { epoch: 8n, down: 'a' }],
    ]) {
      await a.fence(fence);
      const table = tableOf(ring);
      const [member] = table.snapshot.members;
      const attempt = { table, deadline: new Deadline(30_000) };
      await a.config('RESETSTAT');
      const plain = await server.read(attempt, member, entries);
      assert.equal(await a.calls('evalsha'), 0);
      const scripted = await server.run(attempt, member, [{ op: 'get', entries, args: [member.up ? 0 : 1] }], false);
      assert.deepEqual([plain], scripted, JSON.stringify(fence));
      if (expected) assert.match(plain.error?.message, expected, JSON.stringify(fence));
      else assert.deepEqual(plain, { results: [null, VALUE] });
    }
  });

  test('a demoted server refuses open and new connections', async (t) => {
    const { a, open } = await fleet(t);
    stopClock(t);
    const cache = open();
    await cache.set(MOVING, 'old');
    await demote(a);
    assert.equal(await cache.get(MOVING), null);
    assert.equal(await open().get(MOVING), null);
    // With the clock stopped, only the failed refresh ends the call.
    cache.client.refresh = () => Promise.reject(new Error('asked for a retry'));
    const writes = [() => cache.set(MOVING, 'v'), () => cache.delete(MOVING), () => cache.add(MOVING, 'v')];
    for (const write of writes) await assert.rejects(write, /asked for a retry/);
    t.mock.restoreAll();
    await assert.rejects(open({ timeoutMs: 300 }).set(MOVING, 'v'), UNFENCED);
  });

  test('a server that was promoted again does not serve under its old fence', async (t) => {
    const { a, open } = await fleet(t);
    const advance = stopClock(t);
    for (const fence of [{}, { head: null }]) {
      await a.fence(fence);
      const cache = open();
      await cache.set(MOVING, 'old');
      assert.equal(`${await cache.get(MOVING)}`, 'old');
      await demote(a);
      await promote(a);
      advance(101);
      // Only the first of these carries the check.
      assert.deepEqual(await Promise.all([cache.get(MOVING), cache.get(MOVING)]), [null, null]);
      assert.equal(await cache.get(MOVING), null);
      assert.equal(await open().get(MOVING), null);
      await a.fence(fence);
      assert.equal(`${await cache.get(MOVING)}`, 'old');
    }
  });

  test('an add whose reply was discarded after a promotion recognizes its entry', async (t) => {
    const { a, open } = await fleet(t);
    const advance = stopClock(t);
    const cache = open();
    await cache.delete(MOVING);
    await demote(a);
    await promote(a);
    cache.client.refresh = () => a.fence().then(() => true);
    await a.config('RESETSTAT');
    advance(101);
    assert.equal(await cache.add(MOVING, 'v'), true);
    assert.equal(await a.calls('evalsha'), 2);
  });

  test("another cluster's server is neither read nor written", async (t) => {
    const { a, open } = await fleet(t);
    await Promise.all([a.fence({ clusterId: 'f'.repeat(32) }), a.set(MOVING, 'theirs')]);
    const cache = open({ timeoutMs: 300 });
    assert.equal(await cache.get(MOVING), null);
    await assert.rejects(cache.delete(MOVING), UNFENCED);
    assert.equal(await a.get(MOVING), 'theirs');
  });

  test('reads in the wrong database warn once, after 5 s', async (t) => {
    const { open } = await fleet(t);
    const advance = stopClock(t);
    const { mock } = t.mock.method(process, 'emitWarning', () => {});
    const cache = open({ redis: { db: 1 } });
    for (const [ms, warnings] of [[0, 0], [4_900, 0], [200, 1], [6_000, 1]]) {
      advance(ms);
      assert.equal(await cache.get(MOVING), null);
      assert.equal(mock.callCount(), warnings);
    }
    assert.match(mock.calls[0].arguments.join(), /Redis of a at .*database 1.*AnnulusWarning/);
  });

  test('a key of another type is a miss, and can be replaced', async (t) => {
    const { a, open } = await fleet(t);
    for (const fence of [{}, { head: null }]) {
      await Promise.all([a.fence(fence), a.del(MOVING), a.lpush(MOVING, 'item')]);
      const cache = open();
      assert.equal(await cache.get(MOVING), null);
      assert.equal(await cache.touch(MOVING), false);
      assert.equal(await cache.add(MOVING, VALUE), true);
      assert.deepEqual(await cache.get(MOVING), VALUE);
    }
  });

  test('reads use the script where an ACL refuses any part of the transaction', async (t) => {
    const { a, open } = await fleet(t);
    const released = RELEASED_ACL.split(' ').map((command) => `+${command}`);
    for (const rules of [released, ['+@all', '-multi'], ['+@all', '-exec'], ['+@all', '-mget']]) {
      await a.acl('SETUSER', 'app', 'reset', 'on', '>secret', '~*', ...rules);
      await a.set(MOVING, 'old');
      const cache = open({ redis: { username: 'app', password: 'secret' } });
      const found = await Promise.all([cache.get(MOVING), cache.get(MOVING)]);
      assert.deepEqual(found.map(String), ['old', 'old']);
      await cache.set(MOVING, VALUE);
      assert.deepEqual(await cache.get(MOVING), VALUE);
    }
  });

  test('a full server still serves reads', async (t) => {
    const { a, open } = await fleet(t);
    await a.set(MOVING, VALUE);
    await a.config('SET', 'maxmemory', '1');
    assert.deepEqual(await open().get(MOVING), VALUE);
  });

  test('a server that cannot save serves only the slots it does not share', async (t) => {
    const { a, open } = await fleet(t);
    await Promise.all([a.fence({ 3: '7 0' }), a.mset(MOVING, VALUE, REPLICATED, VALUE)]);
    await a.failSnapshot();
    const cache = open({}, [{ down: 'bc' }]);
    assert.deepEqual([await cache.get(MOVING), await cache.get(REPLICATED)], [VALUE, null]);
    await assert.rejects(cache.set(MOVING, 'v'), { kind: 'failed', message: /MISCONF/ });
  });

  test("reads use the script for a released agent's fence, and try the transaction again after 5 s", async (t) => {
    const { a, open } = await fleet(t);
    const advance = stopClock(t);
    await Promise.all([a.hdel(FENCE, 'head', 'replid'), a.set(MOVING, VALUE), a.config('RESETSTAT')]);
    const cache = open();
    for (const [ms, transactions] of [[0, 1], [4_900, 1], [200, 2]]) {
      advance(ms);
      assert.deepEqual(await cache.get(MOVING), VALUE);
      assert.equal(await a.calls('exec'), transactions);
    }
  });

  test('a write is repeated if only the identification got no reply', async (t) => {
    const { a, open } = await fleet(t);
    const proxy = await proxyOf(t, a, (client, forward) => (proxy.held === 1 ? client.destroy() : forward()), 'server');
    await open({ addresses: { a: proxy.address } }).set(MOVING, 'v');
    assert.deepEqual([proxy.held, await a.get(MOVING)], [2, 'v']);
  });
});
