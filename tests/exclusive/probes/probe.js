// The Node.js service of test_connections.py, which says what it must do.

import { once } from 'node:events';
import { readFileSync } from 'node:fs';
import { setTimeout as sleep } from 'node:timers/promises';

import { Exclusive, peekJson } from 'annulus/exclusive';
import express from 'express';
import { WebSocketServer } from 'ws';

const CLEAN_UP_MS = 300;
const { env } = process;
const [port, mount] = [Number(process.argv[2]), env.PROBE_MOUNT ?? ''];
const note = (event, { slot, term }) => console.log(`${event} ${slot} ${term}`);

const worker = {
  gained: (owned) => sleep(CLEAN_UP_MS).then(() => note('gained', owned)),
  async run(owned, signal) {
    note('run', owned);
    if (owned.term === 13n) throw new Error('an injected failure');
    await once(signal, 'abort');
    await sleep(CLEAN_UP_MS);
    note('stopped', owned);
  },
  lost: (owned) => note('lost', owned),
};

function serve() {
  const exclusive = new Exclusive({
    key: async (request) => (request.url === '/json' ? (await peekJson(request)).key : request.headers['x-key']),
    prefix: `${mount}/annulus`,
    forwardTimeoutMs: Number(env.PROBE_FORWARD_TIMEOUT_MS ?? 0),
    tls: env.PROBE_CA ? { ca: readFileSync(env.PROBE_CA) } : null,
    worker: env.PROBE_WORKER ? worker : null,
  });
  const follow = (request, connection, leave) => {
    const ended = once(connection, 'close').then(() => sleep(CLEAN_UP_MS));
    exclusive.waitFor(request, ended.then(() => note('ended', exclusive.ownership(request) ?? {})));
    if (request.headers['x-polite']) exclusive.leaving(request).addEventListener('abort', leave);
  };
  const app = express.Router().use(exclusive.middleware);
  app.post('/', (_, response) => response.end('ok'));
  app.post('/json', express.text({ type: () => true, limit: '1mb' }), (request, response) => response.end(request.body));
  app.get('/events', (request, response) => {
    response.writeHead(200, { 'Content-Type': 'text/event-stream' }).write('open\n');
    follow(request, response, () => response.end('bye\n'));
  });
  const cors = (_, response, next) => next(void response.setHeader('Access-Control-Allow-Origin', '*'));
  const server = express().use(cors).use(mount || '/', app).listen(port, '127.0.0.1');
  server.timeout = Number(env.PROBE_SERVER_TIMEOUT_MS ?? 0);
  new WebSocketServer({ server }).on('connection', (socket, request) => {
    socket.on('message', (data, binary) => socket.send(data, { binary }));
    follow(request, socket, () => socket.close(1012));
  });
  if (env.PROBE_GRACE_MS) exclusive.routeConnections(server, { graceMs: Number(env.PROBE_GRACE_MS) });
  process.once('SIGTERM', () => exclusive.shutdown().then(() => server.close()));
}

if (env.PROBE_WORKER === 'alone') await new Exclusive({ worker }).serve(port);
else serve();
