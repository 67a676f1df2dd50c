// Counters that lose no increment when nodes join or drain. Usage: node counter.js PORT
// With the header X-Key, POST / increments a counter and GET / reads it. X-Sleep-Ms delays the handler,
// and X-Stream-Ms the body of its response.
// It listens on COUNTER_HOST, by default 127.0.0.1, and hands its slots over on SIGTERM.

import { createServer } from 'node:http';
import { setTimeout as sleep } from 'node:timers/promises';

import { Exclusive } from 'annulus/exclusive';

const MAX_SLEEP_MS = 30_000;

const port = Number(process.argv[2]);
if (!Number.isInteger(port) || port < 1 || port > 65_535) {
  console.error('usage: node counter.js PORT');
  process.exit(2);
}

/** Counts by slot and key, so that a handover reads only the slots that move. @type {Map<number, Map<string, number>>} */
const slots = new Map();

/** Node.js decodes headers as Latin-1, and clients send keys as UTF-8. @param {import('node:http').IncomingMessage} request */
function keyOf({ headers }) {
  return headers['x-key'] ? Buffer.from(`${headers['x-key']}`, 'latin1').toString() : null;
}

const exclusive = new Exclusive({
  key: keyOf,
  export(slot) {
    const counts = slots.get(slot);
    return counts && JSON.stringify(Object.fromEntries(counts));
  },
  import: (slot, bytes) => slots.set(slot, new Map(Object.entries(JSON.parse(bytes.toString())))),
  drop: (slot) => slots.delete(slot),
});

const handler = exclusive.wrap(async (request, response) => {
  const key = keyOf(request);
  const ownership = exclusive.ownership(request);
  if (!key || !ownership) return response.writeHead(400).end('send the header X-Key\n');
  if (request.method !== 'GET' && request.method !== 'POST') return response.writeHead(405, { Allow: 'GET, POST' }).end();
  const sleepMs = Number(request.headers['x-sleep-ms'] ?? 0);
  if (!(sleepMs >= 0 && sleepMs <= MAX_SLEEP_MS)) return response.writeHead(400).end(`X-Sleep-Ms: 0 to ${MAX_SLEEP_MS}\n`);
  if (sleepMs > 0) await sleep(sleepMs);

  const { slot, generation, term } = ownership;
  const counts = slots.get(slot) ?? new Map();
  if (request.method === 'POST') slots.set(slot, counts.set(key, (counts.get(key) ?? 0) + 1));
  response.setHeader('Content-Type', 'application/json');
  const count = counts.get(key) ?? 0;
  const streamMs = Number(request.headers['x-stream-ms']);
  if (streamMs > 0) {
    response.flushHeaders();
    await sleep(Math.min(streamMs, MAX_SLEEP_MS));
  }
  response.end(JSON.stringify({ count, port, generation: `${generation}`, term: `${term}` }));
});

const server = createServer(handler).listen(port, process.env.COUNTER_HOST ?? '127.0.0.1');
for (const signal of ['SIGTERM', 'SIGINT']) {
  process.once(signal, async () => {
    await exclusive.shutdown().catch((error) => {
      console.error(error.message);
      process.exitCode = 1;
    });
    server.close();
  });
}
