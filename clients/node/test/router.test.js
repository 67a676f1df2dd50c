import assert from 'node:assert/strict';
import { test } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';

import { Metadata } from '@grpc/grpc-js';

import { CallError, MovedError, Router } from '../src/index.js';
import { REPLICATED, scriptedClient, tableOf } from './rings.js';

const routerOf = (options, tables = [tableOf()]) => new Router(scriptedClient(...tables), options);

/** Fails with each error in turn, then returns "node epoch hops" of every attempt. */
function trace(router, ...errors) {
  const seen = [];
  return router.call(REPLICATED, ({ member, stamp }) => {
    seen.push(`${member.nodeId} ${stamp.epoch} ${stamp.hops}`);
    if (errors.length > 0) throw errors.shift();
    return seen;
  });
}

test('a mismatch is retried at the newer epoch', async () => {
  const router = routerOf({}, [tableOf(), tableOf({ epoch: 8n })]);
  assert.deepEqual(await trace(router, new CallError('stale', { epoch: 8 })), ['a 7 1', 'a 8 1']);
});

test('a refusal without a newer epoch refreshes too', async () => {
  for (const error of [new CallError('not-owner'), new CallError('not-owner', { epoch: 3 }), new CallError('sealed')]) {
    assert.deepEqual(await trace(routerOf({}, [tableOf(), tableOf({ epoch: 8n })]), error), ['a 7 1', 'a 8 1']);
  }
});

test('without a newer snapshot, a hint is followed for one hop and only to a member', async () => {
  const hints = ['b', 'c', 'stranger'].map((owner) => new CallError('not-owner', { epoch: 8, owner }));
  assert.deepEqual(await trace(routerOf(), ...hints), ['a 7 1', 'b 7 2', 'a 7 1', 'a 7 1']);
});

const ADDRESS = 'new.invalid:9';
const moved = (details) => new MovedError({ epoch: 8, node: 'new', address: ADDRESS, ...details });

/** Refuses the first attempt with `error`, and returns the member of the second. */
const memberAfter = (router, error) => router.call(REPLICATED, ({ member, stamp }) => (stamp.hops === 1 ? Promise.reject(error) : member));

test('a cut-off client reaches a new node by name without waiting', async (t) => {
  for (const epoch of [8, undefined]) {
    const client = scriptedClient(tableOf());
    const refresh = t.mock.method(client, 'refresh');
    const { nodeId, endpoint } = await memberAfter(new Router(client), moved({ epoch }));
    assert.deepEqual([nodeId, endpoint], ['new', ADDRESS]);
    assert.deepEqual(refresh.mock.calls.map((call) => call.arguments[1] ?? 0), [0]);
  }
});

test('a second hint with an address is not followed', async () => {
  assert.deepEqual(await trace(routerOf(), moved(), moved({ epoch: 0, node: 'next' })), ['a 7 1', 'new 7 2', 'a 7 1']);
});

test('a member is reached at its address in the snapshot', async () => {
  for (const address of [ADDRESS, null]) {
    assert.deepEqual(await memberAfter(routerOf(), moved({ node: 'c', address })), tableOf().snapshot.members[2]);
  }
});

test('other refusals and unusable hints stay with the snapshot', async () => {
  const errors = [
    new CallError('not-owner', { epoch: 8, owner: 'new', node: 'new', address: ADDRESS }),
    moved({ epoch: 7 }),
    ...['a', '', 'new\n', null, 7].map((node) => moved({ node })),
    ...['', 'h:65536', 'http://h:9', null, 7].map((address) => moved({ address })),
  ];
  for (const sent of await Promise.all(errors.map((error) => trace(routerOf(), error)))) assert.deepEqual(sent, ['a 7 1', 'a 7 1']);
});

test('a newer snapshot is preferred to a hint with an address', async () => {
  assert.deepEqual(await trace(routerOf({}, [tableOf(), tableOf({ epoch: 8n })]), moved()), ['a 7 1', 'a 8 1']);
});

test('a forwarded write is not repeated after an unknown outcome', async () => {
  await assert.rejects(trace(routerOf(), moved(), new CallError('unknown')), { kind: 'unknown', nodeId: 'new', tries: 2 });
});

test('a read tries the other replicas if the destination fails', async () => {
  assert.deepEqual(await trace(routerOf({ reach: 'any' }), moved(), new CallError('unavailable')), ['a 7 1', 'new 7 2', 'b 7 1']);
});

test('forwarded attempts count toward the limit', async () => {
  await assert.rejects(trace(routerOf({ maxTries: 1 }), moved()), { kind: 'not-owner', tries: 1 });
});

test('down and recently failed replicas are tried last', async () => {
  const router = routerOf({ reach: 'any' }, [tableOf({ down: 'a' })]);
  assert.deepEqual(await trace(router, new CallError('unavailable')), ['b 7 1', 'c 7 1']);
  assert.deepEqual(await trace(router), ['c 7 1']);
});

test('a hanging replica is aborted in time to try the next', async () => {
  const signals = [];
  const router = routerOf({ reach: 'any', repeatable: true, timeoutMs: 3_000 });
  const answer = await router.call(REPLICATED, ({ member, signal }) => {
    signals.push(signal);
    return member.nodeId === 'a' ? new Promise(() => {}) : member.nodeId;
  });
  assert.deepEqual([answer, ...signals.map(({ aborted }) => aborted)], ['b', true, false]);
});

test('an unknown outcome is retried only if repeatable, and always reported', async () => {
  const errors = [new CallError('unknown'), new CallError('sealed')];
  await assert.rejects(trace(routerOf(), ...errors), { name: 'RouteError', kind: 'unknown', tries: 1 });
  await assert.rejects(trace(routerOf({ repeatable: true, maxTries: 2 }), ...errors), { kind: 'unknown', tries: 2 });
});

test("a call outlasts its node's restart, unless it has one attempt", async () => {
  const errors = Array.from({ length: 4 }, () => new CallError('unavailable'));
  assert.equal((await trace(routerOf({ maxTries: 2 }), ...errors)).length, 5);
  await assert.rejects(trace(routerOf({ maxTries: 1 }), ...errors), { kind: 'unavailable', tries: 1 });
});

test('the deadline and application errors end a call', async () => {
  const sealed = () => Promise.reject(new CallError('sealed'));
  await assert.rejects(routerOf({ maxTries: 1e9 }).call('k', sealed, { timeoutMs: 30 }), { kind: 'sealed' });
  await assert.rejects(trace(routerOf(), new SyntaxError()), SyntaxError);
});

test('stamps and refusals convert to and from headers', async () => {
  const sent = await routerOf().call('k', ({ headers }) => Metadata.fromHttp2Headers(headers));
  assert.deepEqual([sent.get('annulus-epoch'), sent.get('annulus-key-bin')], [['7'], [Buffer.from('k')]]);
  assert.equal(CallError.fromHeaders(sent), null);
  const refusal = { 'annulus-refused': 'not-owner', 'annulus-epoch': '9', 'annulus-owner': 'b' };
  for (const headers of [new Headers(refusal), Metadata.fromHttp2Headers(refusal)]) {
    const { kind, epoch, owner } = CallError.fromHeaders(headers);
    assert.deepEqual([kind, epoch, owner], ['not-owner', 9n, 'b']);
  }
});

test('a refusal in a gRPC error is followed', async () => {
  const failure = (trailers) => Object.assign(new Error('14 UNAVAILABLE'), { metadata: Metadata.fromHttp2Headers(trailers) });
  const moved = failure({ 'annulus-refused': 'not-owner', 'annulus-epoch': '8', 'annulus-owner': 'b' });
  assert.deepEqual(await trace(routerOf(), moved), ['a 7 1', 'b 7 2']);
  await assert.rejects(trace(routerOf(), failure({})), { message: '14 UNAVAILABLE' });
});

test('no retry starts too late to be answered', async () => {
  const refuseLate = async ({ timeoutMs }) => {
    await sleep(Math.max(0, timeoutMs - 90));
    throw new CallError('sealed');
  };
  await assert.rejects(routerOf().call('k', refuseLate, { timeoutMs: 1_000 }), { tries: 1 });
});

test('bad router options are named', () => {
  for (const [name, value] of Object.entries({ reach: 'all', timeoutMs: NaN, maxTries: 0, repeatable: 'no', typo: 1 })) {
    assert.throws(() => routerOf({ [name]: value }), new RegExp(name));
  }
});
