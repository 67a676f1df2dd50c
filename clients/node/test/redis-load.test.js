/** The load reports that the cache publishes for the agents. */

import assert from 'node:assert/strict';
import { describe, test } from 'node:test';

import { until } from './common.js';
import { VALUE, fleet, skip, stopClock } from './redis-fleet.js';
import { MOVING, REPLICATED, tableOf } from './rings.js';

/** Returns a function that gives the node's next report, from the epoch on. */
async function subscribe(t, redis, node) {
  const subscriber = redis.duplicate().on('error', () => {});
  t.after(() => subscriber.disconnect());
  const reports = [];
  subscriber.on('message', (_, report) => reports.push(report.split(' ')));
  await subscriber.subscribe('annulus:load');
  const { ring, clusterId, members } = tableOf().snapshot;
  const { incarnation } = members.find(({ nodeId }) => nodeId === node);
  return async () => {
    await until(() => reports.length > 0);
    const words = reports.shift();
    assert.deepEqual(words.slice(0, 4), [`${ring}/${node}`, clusterId, `${incarnation}`, '1']);
    return words.slice(4).map(Number);
  };
}

describe('RedisCache load reports', { skip, timeout: 120_000 }, () => {
  test('only requests that follow ownership are reported by slot', async (t) => {
    const { a, b, open } = await fleet(t);
    const [owner, replica] = [await subscribe(t, a, 'a'), await subscribe(t, b, 'b')];
    await open().set(REPLICATED, VALUE);
    assert.deepEqual([await owner(), await replica()], [[7, 1, 1], [7, 1, 1]]);
    await open().getMany([REPLICATED, MOVING]);
    assert.deepEqual(await owner(), [7, 1, 0, 0, 3]);
    await open({}, [{ down: 'a' }]).get(REPLICATED);
    assert.deepEqual(await replica(), [7, 1, 1]);
    await open().delete(MOVING);
    assert.deepEqual(await owner(), [7, 1, 0, 3]);
  });

  test('a report waits for a second or 500 keys, and names its oldest epoch', async (t) => {
    const { a, open } = await fleet(t);
    const owner = await subscribe(t, a, 'a');
    const advance = stopClock(t);
    const cache = open({}, [{}, { epoch: 8n }]);
    await cache.get(MOVING);
    await owner();
    await a.fence({ epoch: 8, 3: '8 1' });
    await cache.get(MOVING);
    advance(1_001);
    await cache.get(MOVING);
    assert.deepEqual(await owner(), [7, 3, 0, 3, 3, 3]);
    await cache.getMany(Array(499).fill(MOVING));
    await cache.get(MOVING);
    assert.deepEqual(await owner(), [8, 2, 0, ...Array(500).fill(3)]);
  });

  test('a denied report fails no request and is repeated after a minute', async (t) => {
    const { a, open } = await fleet(t);
    const advance = stopClock(t);
    await a.acl('SETUSER', 'default', 'resetchannels');
    const cache = open();
    await cache.set(MOVING, VALUE);
    for (const [ms, denials] of [[1_001, 1], [60_000, 2]]) {
      advance(ms);
      assert.deepEqual(await cache.get(MOVING), VALUE);
      assert.match(await a.info('commandstats'), new RegExp(`cmdstat_publish:.*rejected_calls=${denials},`));
    }
  });

  test('reports can be turned off', async (t) => {
    const { a, open } = await fleet(t);
    await open({ reportLoad: false }).set(MOVING, VALUE);
    assert.equal(await a.calls('publish'), 0);
    assert.throws(() => open({ reportLoad: 'no' }), /reportLoad: a boolean/);
  });
});
