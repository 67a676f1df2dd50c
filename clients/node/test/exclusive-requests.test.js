import assert from 'node:assert/strict';
import { spawn } from 'node:child_process';
import { once } from 'node:events';
import { PassThrough, Readable } from 'node:stream';
import { text } from 'node:stream/consumers';
import { test } from 'node:test';
import { fileURLToPath } from 'node:url';

import { NOBODY, freeEndpoints, until } from './common.js';
import { HOOK_HEADERS, gate, listen, send, start } from './exclusive-service.js';

function assertRefused({ status, headers }) {
  assert.deepEqual([status, headers['annulus-refused'], headers['retry-after']], [503, 'unavailable', '1']);
}

/** Starts a request whose handler pauses between `before` and `after`. */
async function paused(t, { before = () => {}, after = (response) => response.end('ok'), ...options } = {}) {
  const [entered, resume] = [gate(), gate()];
  const handler = async (_, response) => {
    before(response);
    entered.open(response);
    await resume;
    await after(response);
  };
  const service = await start(t, { handler, ...options });
  const call = service.call(0);
  const response = await entered;
  const leave = () => (call.leave(), once(response, 'close'));
  return { service, call, leave, resume: resume.open };
}

test('a handler sees its slot and fencing token, and a request without a key bypasses the middleware', async (t) => {
  const seen = [];
  const handler = (request, response) => seen.push(service.exclusive.ownership(request)) && response.end();
  const service = await start(t, { slots: [2], handler });
  await service.call(2);
  await send(service.address, { path: '/annulus-not-a-hook' });
  assert.deepEqual(seen, [{ slot: 2, generation: 1n, term: 5n }, undefined]);
});

test('the last cost that a handler sets replaces the default', async (t) => {
  const handler = (request, response) => {
    for (const cost of [7, 40]) service.exclusive.setCost(request, cost);
    response.end();
  };
  const service = await start(t, { slots: [2], handler });
  await service.call(2);
  assert.equal((await send(service.address)).status, 200);
  const { slots, costs, requests } = (await service.ask()).load;
  assert.deepEqual([slots, costs, requests], [[2], [40], 1]);
  assert.throws(() => service.exclusive.setCost({}, '1'), TypeError);
  for (const cost of [-1, 1.5, NaN, 2 ** 32]) assert.throws(() => service.exclusive.setCost({}, cost), RangeError);
});

const RESPONSES = {
  end: { after: (response) => response.setHeader('x-count', '1').end('ok') },
  write: { after: (response) => new Promise((done) => response.write('ok', done)).then(() => response.end()) },
  flushHeaders: { after: (response) => (response.flushHeaders(), response.end('ok')) },
  pipe: { after: (response) => Readable.from(['o', 'k']).pipe(response) },
  writeHead: { after: (response) => response.writeHead(200, { 'x-count': '1' }).end('ok') },
  'an early writeHead': { before: (response) => response.writeHead(200, { 'x-count': '1' }) },
};
for (const [name, steps] of Object.entries(RESPONSES)) {
  test(`a lease that ends during a request gives 502 if the response starts with ${name}`, async (t) => {
    const { service, call, resume } = await paused(t, steps);
    const now = performance.now.bind(performance);
    t.mock.method(performance, 'now', () => now() + 61_000);
    resume();
    const { status, headers, text } = await call;
    assert.deepEqual([status, headers['x-count'], headers['annulus-refused']], [502, undefined, undefined]);
    assert.match(text, /applied$/);
    await service.ok('release', [0]);
  });
}

test('a request fails if attach took its slot, even if the slot came back', async (t) => {
  const { service, call, resume } = await paused(t);
  await service.attach();
  await service.ok('gained', [0]);
  resume();
  assert.equal((await call).status, 502);
});

test('lost fails a request in flight, and deletes the slot after it', async (t) => {
  const { service, call, resume } = await paused(t, { after: (response) => service.data.set(0, 'late') && response.end() });
  const lost = service.ok('lost', [0]);
  assert.ok(await service.isPending(lost));
  resume();
  await lost;
  assert.deepEqual([(await call).status, service.data.size], [502, 0]);
});

test('release and the final export wait for a request, which succeeds even after an abort', async (t) => {
  const { service, call, resume } = await paused(t);
  const release = service.hook('release', [0]);
  assert.ok(await service.isPending(release));
  const { instance: cursor } = await service.ask();
  assert.equal((await service.post('export', { ring: 'counters', slots: [0], digests: [null], cursor })).status, 409);
  await service.attach([0]);
  assert.equal((await release).status, 409);
  resume();
  assert.equal((await call).status, 200);
});

for (const [name, options] of Object.entries({
  'an async handler whose client left': { after: () => {} },
  'a Connect handler whose client left': { connect: true },
  'a Connect handler that has begun to respond to a client that left': { connect: true, before: (response) => response.write('a') },
  'an async handler that works on after its response': { before: (response) => response.end(), after: () => {} },
})) {
  test(`release waits for ${name}`, async (t) => {
    const { service, call, leave, resume } = await paused(t, options);
    await (name.endsWith('left') ? leave() : call);
    const release = service.ok('release', [0]);
    assert.ok(await service.isPending(release));
    resume();
    await release;
  });
}

test('a response that is never ended does not block release after its client left', async (t) => {
  for (const options of [{ abandonMs: 1 }, { before: (response) => new PassThrough().pipe(response) }]) {
    const { service, leave } = await paused(t, { connect: true, ...options });
    await leave();
    await service.ok('release', [0]);
  }
});

test('release follows a handler whose end is swallowed by later middleware after the client left', async (t) => {
  const { service, leave, resume } = await paused(t, { connect: true, before: (response) => (response.end = () => {}) });
  await leave();
  resume();
  await service.ok('release', [0]);
});

test('a throwing handler gives 500 and does not block release', async (t) => {
  const logged = t.mock.method(console, 'error', () => {});
  for (const handler of [() => assert.fail(), async () => assert.fail()]) {
    const service = await start(t, { handler });
    assert.equal((await service.call(0)).status, 500);
    await service.ok('release', [0]);
  }
  assert.equal(logged.mock.callCount(), 2);
});

test('a request is held until the lease, the slot or newer routes arrive', async (t) => {
  const service = await start(t, { leaseMs: 0 });
  const other = await start(t, { node: 'n2', slots: [2] });
  const held = async (call, change) => {
    assert.ok(await service.isPending(call));
    await change();
    return (await call).text;
  };
  await service.routeTo(service.source);
  assert.equal(await held(service.call(0), () => service.lease(60_000)), 'n1');
  assert.equal(await held(service.call(1), () => service.ok('gained', [1])), 'n1');
  await service.routeTo({ node: 'n3', service: NOBODY[0] }, '9');
  const headers = { 'annulus-generation': '1', 'annulus-epoch': '10' };
  assert.equal(await held(service.call(2, { headers }), () => service.routeTo(other.source, '10')), 'n2');
  await service.routeTo(service.source, '9');
  assert.equal((await service.call(2)).text, 'n2');
});

test('routes alone do not permit serving, and the hold time ends with a refusal', async (t) => {
  const service = await start(t, { holdMs: 5 });
  await service.routeTo(service.source);
  assertRefused(await service.call(1));
});

test('forwarding keeps the request and the response, except for hop-by-hop headers', async (t) => {
  let seen;
  const owner = await listen(t, async (request, response) => {
    seen = { method: request.method, url: request.url, headers: request.headers, body: await text(request) };
    response.writeHead(307, { location: '/elsewhere', 'set-cookie': ['a=1', 'b=2'], 'annulus-epoch': '99' }).end('moved');
  });
  const service = await start(t);
  await service.routeTo({ node: 'n2', service: owner });
  const headers = { host: 'shop', connection: 'x-hop', 'x-hop': '1', 'x-end': '1', 'annulus-hops': 'x', 'transfer-encoding': 'chunked' };
  const got = await service.call(1, { method: 'DELETE', path: '/a%2Fb?c=d', headers, body: 'body' });
  assert.deepEqual([seen.method, seen.url, seen.body], ['DELETE', '/a%2Fb?c=d', 'body']);
  const names = ['host', 'x-hop', 'x-end', 'annulus-generation', 'annulus-epoch', 'annulus-hops'];
  assert.deepEqual(names.map((name) => seen.headers[name]), ['shop', undefined, '1', '1', '3', '2']);
  assert.deepEqual([got.status, got.text, got.headers['set-cookie'], got.headers['annulus-epoch']], [307, 'moved', ['a=1', 'b=2'], '3']);
});

test('a forwarding loop ends at the hop limit', async (t) => {
  const hops = [];
  const key = ({ headers }) => (hops.push(headers['annulus-hops']), headers['x-key']);
  const [one, two] = [await start(t, { key }), await start(t, { node: 'n2', key })];
  await one.routeTo(two.source);
  await two.routeTo(one.source);
  assertRefused(await one.call(1));
  assert.deepEqual(hops, [undefined, '2', '3', '4']);
});

test('an unreachable owner gives 503, and one that does not respond gives 502 without a second attempt', async (t) => {
  const service = await start(t);
  await service.routeTo({ node: 'n2', service: NOBODY[0] });
  assertRefused(await service.call(1, { body: 'body' }));
  let received = 0;
  const owner = await listen(t, (_, response) => (++received === 1 ? response.end() : response.destroy()));
  await service.routeTo({ node: 'n2', service: owner }, '4');
  assert.deepEqual([(await service.call(1)).status, (await service.call(1)).status, received], [200, 502, 2]);
});

test('the counter example counts', async (t) => {
  const [address] = await freeEndpoints(1);
  const port = Number(address.split(':')[1]);
  const child = spawn(process.execPath, [fileURLToPath(new URL('../examples/counter.js', import.meta.url)), `${port}`]);
  t.after(() => child.kill());
  assert.equal((await until(() => send(address).catch(() => null))).status, 400);
  const post = async (path, options) => JSON.parse((await send(address, { path, ...options })).text);
  const hook = (name, body) => post(`/annulus/${name}`, { headers: HOOK_HEADERS, body: JSON.stringify(body) });
  const all = { ring: 'r', node: 'n1', hash: 'xxh3-64', seed: '0', hash_tags: false, slot_bits: 1, slots: [0, 1], terms: ['5', '5'] };
  const { instance, session } = await hook('attach', all);
  await hook('gained', { ...all, session, generation: '1' });
  await hook('lease', { instance, asked_ms: 0, lease_ms: 600_000 });
  const headers = { 'x-key': '__proto__' };
  await post('/', { headers });
  assert.deepEqual(await post('/', { headers, method: 'GET' }), { count: 1, port, generation: '1', term: '5' });
});
