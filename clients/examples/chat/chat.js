// Chat rooms that move between nodes with their history. Usage: node chat.js PORT

import { readFileSync } from 'node:fs';
import { createServer } from 'node:http';

import { Exclusive } from 'annulus/exclusive';
import { WebSocketServer } from 'ws';

/** @typedef {{ id: string, text: string, term: number }} Message */

const page = readFileSync(new URL('index.html', import.meta.url));
/** Each room's history, by slot. @type {Map<number, Map<string, Message[]>>} */
const slots = new Map();
/** For each connection of a room, a function that sends what it lacks. @type {Map<string, Set<() => void>>} */
const members = new Map();

/** @param {import('node:http').IncomingMessage} request */
const queryOf = ({ url = '' }) => new URLSearchParams(url.split('?')[1]);

const exclusive = new Exclusive({
  key: (request) => queryOf(request).get('room'),
  export(slot) {
    const rooms = slots.get(slot);
    return rooms && JSON.stringify(Object.fromEntries(rooms));
  },
  import: (slot, bytes) => slots.set(slot, new Map(Object.entries(JSON.parse(bytes.toString())))),
  drop: (slot) => slots.delete(slot),
});

const server = createServer(exclusive.wrap((_, response) => response.setHeader('Content-Type', 'text/html').end(page)));
exclusive.routeConnections(server, { graceMs: 2_000 });

new WebSocketServer({ server, path: '/ws', maxPayload: 32_768 }).on('connection', (socket, request) => {
  socket.on('error', console.error);
  const [owned, room] = [exclusive.ownership(request), queryOf(request).get('room') ?? ''];
  let sent = Number(queryOf(request).get('after'));
  if (!owned || !Number.isInteger(sent) || sent < 0) return socket.close(1008, 'expected /ws?room=NAME&after=COUNT');

  const rooms = slots.get(owned.slot) ?? new Map();
  /** @type {Message[]} */
  const history = rooms.get(room) ?? [];
  slots.set(owned.slot, rooms.set(room, history));
  const update = () => {
    while (sent < history.length) socket.send(JSON.stringify(history[sent++]));
  };
  members.set(room, (members.get(room) ?? new Set()).add(update));
  socket.on('close', () => members.get(room)?.delete(update));
  update();

  socket.on('message', (data) => {
    try {
      const { id, text } = JSON.parse(`${data}`);
      if (!history.some((old) => old.id === `${id}`)) history.push({ id: `${id}`, text: `${text}`, term: Number(owned.term) });
      members.get(room)?.forEach((updateMember) => updateMember());
    } catch {
      socket.close(1008, 'expected {"id": …, "text": …}');
    }
  });

  const leaving = exclusive.leaving(request);
  if (leaving.aborted) socket.close(1012);
  leaving.addEventListener('abort', () => socket.close(1012));
});

server.listen(Number(process.argv[2]), '127.0.0.1');
for (const signal of ['SIGTERM', 'SIGINT']) {
  process.once(signal, () => exclusive.shutdown().finally(() => server.close()));
}
