import assert from 'node:assert/strict';
import { once } from 'node:events';
import { IncomingMessage, createServer, get } from 'node:http';
import { test } from 'node:test';

import { Exclusive } from '../src/exclusive/index.js';
import { forward } from '../src/exclusive/forward.js';
import { Peers } from '../src/exclusive/peers.js';

async function listen(t, handler) {
  const server = createServer(handler).listen(0, '127.0.0.1');
  t.after(() => server.close().closeAllConnections());
  await once(server, 'listening');
  return { server, address: `127.0.0.1:${server.address().port}` };
}

test('routeConnections refuses what is no server, and unknown options', () => {
  const exclusive = new Exclusive({ key: () => null });
  assert.throws(() => exclusive.routeConnections({ emit() {} }), /http\.Server/);
  assert.throws(() => exclusive.routeConnections(createServer(), { grace: 1 }), /no option is called grace/);
  assert.throws(() => exclusive.routeConnections(createServer(), 2_000), /an object/);
});

test('a request with a key that never reaches the middleware gets a warning', async (t) => {
  const { server, address } = await listen(t, (_, response) => response.end());
  new Exclusive({ key: ({ headers }) => headers['x-key'] }).routeConnections(server);
  const warned = once(process, 'warning');
  get(`http://${address}`, { headers: { 'x-key': 'k' } }, (response) => response.resume());
  assert.match((await warned)[0].message, /answered before the Annulus middleware/);
});

test('without routeConnections, an upgrade with a key is refused even as the first request of its server', async (t) => {
  const exclusive = new Exclusive({ key: (request) => request.get('x-key') });
  // As an Express application, it has the prototype of its requests.
  const request = Object.assign(Object.create(IncomingMessage.prototype), { get(name) { return this.headers[name]; } });
  const { server, address } = await listen(t, Object.assign(exclusive.wrap(() => {}), { request }));
  server.on('upgrade', (_, socket) => socket.end('HTTP/1.1 204 Accepted\r\n\r\n'));
  for (const [key, status] of [[{ 'x-key': 'k' }, 403], [{}, 204]]) {
    const headers = { connection: 'upgrade', upgrade: 'websocket', ...key };
    const [response] = await once(get(`http://${address}`, { headers, agent: false }), 'response');
    assert.equal(response.resume().statusCode, status);
  }
});

test('a forwarded stream is flushed through middleware that buffers it', async (t) => {
  const owner = await listen(t, (_, response) => response.write('event'));
  const stamp = { generation: 1n, epoch: 1n, hops: 2 };
  const near = await listen(t, (request, response) => {
    const [write, buffered] = [response.write.bind(response), []];
    Object.assign(response, { write: (chunk) => buffered.push(chunk) > 0, flush: () => write(buffered.shift()) });
    forward(request, response, { owner: { node: 'n2', service: owner.address }, stamp, timeoutMs: 0 }, new Peers(null), false);
  });
  const [response] = await once(get(`http://${near.address}`), 'response');
  assert.equal(`${await once(response, 'data')}`, 'event');
  response.destroy();
});
