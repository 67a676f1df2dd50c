/** A service behind the middleware, and the sidecar's side of its hooks. The ring has four slots. */

import assert from 'node:assert/strict';
import { once } from 'node:events';
import { createServer, request } from 'node:http';
import { text } from 'node:stream/consumers';

import { Exclusive } from 'annulus/exclusive';
import { TestRing } from 'annulus/testing';

process.env.ANNULUS_HOOK_SECRET = 'test-secret';
export const HOOK_HEADERS = { 'annulus-hook-secret': process.env.ANNULUS_HOOK_SECRET };

const ring = new TestRing(['n1'], { slotBits: 2 });
const CANDIDATES = Array.from({ length: 64 }, (_, at) => `k${at}`);
export const KEYS = [0, 1, 2, 3].map((slot) => CANDIDATES.find((key) => ring.lookup(key).slot === slot));

/** A promise with an `open` method that resolves it. */
export function gate() {
  const { promise, resolve } = Promise.withResolvers();
  return Object.assign(promise, { open: resolve });
}

export async function listen(t, handler) {
  const server = createServer(handler).listen(0, '127.0.0.1');
  await once(server, 'listening');
  t.after(() => server.close().closeAllConnections());
  return `127.0.0.1:${server.address().port}`;
}

/** Resolves to the whole response. `leave` closes the connection. */
export function send(address, { path = '/', body, ...options } = {}) {
  const outgoing = request(`http://${address}${path}`, { method: 'POST', agent: false, ...options }).end(body);
  const result = once(outgoing, 'response').then(async ([response]) => ({
    status: response.statusCode,
    headers: response.headers,
    text: await text(response),
  }));
  result.catch(() => {});
  return Object.assign(result, { leave: () => outgoing.destroy() });
}

/** Starts an attached service. `data` has a string for each slot. */
export async function start(t, { node = 'n1', slots = [0], leaseMs = 60_000, handler, connect, ...options } = {}) {
  const data = new Map();
  const exclusive = new Exclusive({
    key: ({ headers }) => headers['x-key'],
    export: async (slot) => data.get(slot),
    import: (slot, bytes) => data.set(slot, `${data.get(slot) ?? ''}${bytes}`),
    drop: (slot) => data.delete(slot),
    ...options,
  });
  handler ??= (_, response) => response.end(node);
  const listener = connect ? (req, res) => exclusive.middleware(req, res, () => handler(req, res)) : exclusive.wrap(handler);
  const address = await listen(t, listener);
  const identity = { ring: 'counters', node, hash: 'xxh3-64', seed: '0', hash_tags: false, slot_bits: 2 };
  const service = {
    address,
    data,
    exclusive,
    source: { node, service: address },
    post: (name, body) => send(address, { path: `/annulus/${name}`, headers: HOOK_HEADERS, body: JSON.stringify(body) }),
    hook(name, slots, fields) {
      const terms = slots.map(() => '5');
      return this.post(name, { ...identity, session: this.session, generation: '1', epoch: '3', slots, terms, ...fields });
    },
    async ok(...args) {
      const { status, text } = await this.hook(...args);
      assert.equal(status, 200, text);
      return JSON.parse(text);
    },
    async attach(slots = [], fields) {
      this.session = (await this.ok('attach', slots, fields)).session;
    },
    ask: async () => JSON.parse((await service.post('lease', {})).text),
    async lease(ms, fields) {
      const { instance, now_ms } = await this.ask();
      assert.equal((await this.post('lease', { instance, asked_ms: now_ms, lease_ms: ms, ...fields })).status, 200);
    },
    routeTo: (owner, epoch = '3') => service.post('routes', { generation: '1', epoch, owners: [0, 0, 0, 0], nodes: [owner] }),
    call: (slot, { headers, ...rest } = {}) => send(address, { headers: { 'x-key': KEYS[slot], ...headers }, ...rest }),
    /** Whether `promise` is still pending after several round trips to this service. */
    async isPending(promise) {
      const trips = this.ask().then(this.ask).then(this.ask);
      return Promise.race([promise.then(() => false), trips.then(() => true)]);
    },
  };
  await service.attach();
  await service.ok('gained', slots);
  await service.lease(leaseMs);
  return service;
}
