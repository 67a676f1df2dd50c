import assert from 'node:assert/strict';
import { execFileSync } from 'node:child_process';
import os from 'node:os';
import { buffer } from 'node:stream/consumers';
import { test } from 'node:test';

import { Exclusive } from 'annulus/exclusive';

import { until } from './common.js';
import { HOOK_HEADERS, gate, listen, send, start } from './exclusive-service.js';

test('the middleware does not load gRPC', () => {
  const script = `import 'annulus/exclusive'; import { createRequire } from 'node:module';
    console.log(Object.keys(createRequire(import.meta.url).cache).length);`;
  const cwd = new URL('..', import.meta.url);
  assert.equal(`${execFileSync(process.execPath, ['--input-type=module'], { input: script, cwd })}`, '0\n');
});

test('invalid options are named', () => {
  const key = () => null;
  assert.throws(() => new Exclusive({}), /key/);
  for (const bad of [{ prefix: '/' }, { holdMs: 0 }, { drop: 1 }, { exprot: key }]) {
    assert.throws(() => new Exclusive({ key, ...bad }), new RegExp(Object.keys(bad)[0]));
  }
});

test('a move carries late writes and deletions, and imports an unchanged slot once', async (t) => {
  const from = await start(t, { slots: [0, 1, 2] });
  const imported = [];
  const to = await start(t, { node: 'n2', slots: [], import: (slot, bytes) => imported.push(slot) && to.data.set(slot, `${bytes}`) });
  const large = 'x'.repeat(1 << 20);
  from.data.set(0, large).set(1, 'old').set(2, 'deleted');
  await to.ok('prepare', [0, 1, 2], { source: from.source });
  from.data.set(1, 'new').delete(2);
  const { cursor } = await from.ok('release', [0, 1, 2]);
  await to.ok('catch_up', [0, 1, 2], { source: from.source, cursor });
  await to.ok('gained', [0, 1, 2]);
  await from.ok('lost', [0, 1, 2]);
  assert.deepEqual(to.data, new Map([[0, large], [1, 'new']]));
  assert.deepEqual(imported, [0, 1, 2, 1]);
  assert.deepEqual([from.data.size, from.exclusive.servedSlots(), to.exclusive.servedSlots()], [0, [], [0, 1, 2]]);
});

test('a copy that was served or deleted is fetched again', async (t) => {
  const from = await start(t, { slots: [0, 1] });
  const to = await start(t, { node: 'n2', slots: [] });
  from.data.set(0, 'a').set(1, 'b');
  await to.ok('prepare', [0, 1], { source: from.source });
  await to.ok('gained', [0]);
  to.data.set(0, 'changed');
  await to.ok('release', [0]);
  await to.ok('lost', [1]);
  await to.ok('prepare', [0, 1], { source: from.source });
  assert.deepEqual(to.data, from.data);
});

test('hooks of an old session are refused', async (t) => {
  const service = await start(t);
  const { session, source } = service;
  service.data.set(0, 'kept');
  await service.attach([0]);
  for (const name of ['prepare', 'release', 'catch_up', 'gained', 'lost']) {
    assert.equal((await service.hook(name, [0, 1], { session, source })).status, 409, name);
  }
  assert.deepEqual([service.exclusive.servedSlots(), service.data.get(0)], [[0], 'kept']);
});

test('attach waits for a running import, and no later slot is imported', async (t) => {
  const [entered, resume] = [gate(), gate()];
  const from = await start(t, { slots: [0, 1] });
  from.data.set(0, 'a').set(1, 'b');
  const { cursor } = await from.ok('release', [0, 1]);
  const imported = [];
  const to = await start(t, { node: 'n2', slots: [], import: (slot) => (imported.push(slot), entered.open(), resume) });
  const copy = to.hook('catch_up', [0, 1], { source: from.source, cursor });
  await entered;
  const attach = to.attach();
  assert.ok(await to.isPending(attach));
  resume.open();
  await attach;
  assert.deepEqual([(await copy).status, imported], [409, [0]]);
});

test('attach interrupts a copy from a frozen source', async (t) => {
  const asked = gate();
  const source = { service: await listen(t, asked.open) };
  const to = await start(t, { slots: [] });
  const copy = to.hook('prepare', [0], { source });
  await asked;
  await to.attach();
  assert.equal((await copy).status, 409);
});

test('an abandoned lost deletes nothing after the next attach', async (t) => {
  const [entered, resume] = [gate(), gate()];
  const service = await start(t, { slots: [0, 1], drop: (slot) => (service.data.delete(slot), entered.open(), resume) });
  service.data.set(1, 'kept');
  const lost = service.hook('lost', [0, 1]);
  await entered;
  const attach = service.attach();
  await until(async () => (await service.ask()).session !== service.session);
  resume.open();
  await attach;
  assert.deepEqual([(await lost).status, service.data.get(1)], [409, 'kept']);
});

test('attach keeps only the slots listed in their terms, and refuses another identity', async (t) => {
  const service = await start(t, { slots: [0, 1, 2] });
  for (const other of [{ ring: 'r' }, { node: 'n9' }, { hash: 'md5-64' }, { seed: '1' }, { hash_tags: true }, { slot_bits: 3 }]) {
    assert.equal((await service.hook('attach', [], other)).status, 409);
  }
  await service.attach([0, 1, 3], { terms: ['5', '6', '5'] });
  assert.deepEqual(service.exclusive.servedSlots(), [0]);
});

test('a reassigned slot loses only state from an earlier copy or term', async (t) => {
  const from = await start(t);
  const service = await start(t, { node: 'n2', slots: [1, 2] });
  from.data.set(0, 'copy');
  await service.ok('prepare', [0], { source: from.source });
  service.data.set(1, 'earlier term').set(2, 'same term').set(3, 'no record');
  await service.ok('release', [2]);
  await service.ok('gained', [0, 1, 2, 3], { terms: ['9', '9', '5', '9'], reassigned: [0, 1, 2, 3] });
  assert.deepEqual([...service.data.keys()], [2, 3]);
});

test('a copy is refused for a served slot, an unreleased or restarted source, and another ring', async (t) => {
  const from = await start(t, { slots: [0, 1] });
  const { cursor } = await from.ok('release', [1]);
  for (const name of ['prepare', 'catch_up']) assert.equal((await from.hook(name, [0], { source: from.source })).status, 409);
  const body = { ring: 'counters', slots: [1], digests: [null], cursor };
  assert.equal((await from.post('export', body)).text, '\0\0\0\0');
  for (const wrong of [{ slots: [0] }, { cursor: 'other' }, { ring: 'other' }]) {
    assert.equal((await from.post('export', { ...body, ...wrong })).status, 409);
  }
});

test('a truncated or malformed export fails the copy and imports nothing', async (t) => {
  const to = await start(t, { slots: [] });
  const exports = [
    (response) => response.end(),
    (response) => response.end(Buffer.of(0, 0)),
    (response) => response.end(Buffer.of(0, 0, 0, 9, 1)),
    (response) => response.write(Buffer.of(0, 0, 0, 9, 1), () => response.destroy()),
    (response) => response.end(Buffer.of(255, 255, 255, 255)),
    (response) => response.end(Buffer.of(0, 0, 0, 0, 1)),
    (response) => response.writeHead(409).end(Buffer.alloc(4)),
  ];
  for (const respond of exports) {
    const source = { service: await listen(t, (request, response) => buffer(request).then(() => respond(response))) };
    assert.equal((await to.hook('catch_up', [0], { source, cursor: 'c' })).status, 502, `${respond}`);
    assert.equal(to.data.size, 0);
  }
});

test('a failing callback gives 500, and a failed import is repeated', async (t) => {
  let calls = 0;
  const fail = () => Promise.reject(new Error(`disk full ${++calls} ${'x'.repeat(500)}`));
  const from = await start(t);
  const to = await start(t, { node: 'n2', slots: [], import: fail, export: fail });
  from.data.set(0, 'a');
  for (const attempt of [1, 2]) {
    const { status, text } = await to.hook('prepare', [0], { source: from.source });
    assert.deepEqual([status, text.length], [500, 200]);
    assert.match(text, new RegExp(`import of slot 0 failed: disk full ${attempt}`));
  }
  assert.equal((await to.post('export', { ring: 'counters', slots: [0], digests: [null] })).status, 500);
});

test('invalid hook bodies give 400 and change nothing', async (t) => {
  const service = await start(t);
  for (const body of ['', '[]', 'null', `{"pad":"${'x'.repeat(8 << 20)}"}`]) {
    assert.equal((await send(service.address, { path: '/annulus/lease', headers: HOOK_HEADERS, body })).status, 400);
  }
  const bad = [
    ['gained', [1], { terms: [] }], ['gained', [1], { terms: [5] }], ['lost', [0, 4]], ['prepare', [1]],
    ['attach', [], { hash: 'sha' }], ['routes', [], { owners: [0], nodes: [] }], ['export', [0]],
  ];
  for (const args of bad) assert.equal((await service.hook(...args)).status, 400, JSON.stringify(args));
  assert.deepEqual(service.exclusive.servedSlots(), [0]);
});

test('a delayed lease or one for another instance grants nothing, and no lease is shortened', async (t) => {
  const service = await start(t, { leaseMs: 0 });
  await service.lease(60_000, { instance: 'other' });
  assert.deepEqual(service.exclusive.servedSlots(), []);
  const { now_ms } = await service.ask();
  await service.lease(now_ms, { asked_ms: 0 });
  assert.deepEqual(service.exclusive.servedSlots(), []);
  await service.lease(60_000);
  await service.lease(0);
  assert.deepEqual(service.exclusive.servedSlots(), [0]);
});

test('system sleep counts against the lease, and setting the clock does not', { skip: process.platform !== 'linux' }, async (t) => {
  const service = await start(t);
  const [now, uptime] = [Date.now(), os.uptime()];
  const wall = t.mock.method(Date, 'now', () => now + 3_600_000);
  assert.deepEqual(service.exclusive.servedSlots(), [0]);
  t.mock.method(os, 'uptime', () => uptime + 3_600);
  wall.mock.mockImplementation(() => now + 7_200_000);
  assert.deepEqual(service.exclusive.servedSlots(), []);
});

test('a shutdown call abandons a request and a task that ignore their signal', async (t) => {
  const [entered, stuck] = [gate(), gate()];
  const handler = async (_, response) => {
    entered.open();
    await stuck;
    response.end('late');
  };
  const service = await start(t, { handler, worker: { run: () => stuck } });
  await service.routeTo(service.source);
  const request = service.call(0);
  await entered;
  const stopped = service.exclusive.shutdown({ timeoutMs: 1_500 }).catch(() => {});
  assert.ok((await service.ok('release', [0], { wait_ms: 10_000 })).cursor);
  stuck.open();
  assert.equal((await request).status, 502);
  await stopped;
});
