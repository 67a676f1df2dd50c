/** Upgraded connections, such as WebSockets. */

import { ServerResponse } from 'node:http';
import { setImmediate as nextTurn } from 'node:timers/promises';

/**
 * @import { IncomingMessage } from 'node:http'
 * @import { Socket } from 'node:net'
 */

/** An ordinary response, for an upgrade that does not happen. @param {IncomingMessage} request */
export function responseFor(request) {
  const response = new ServerResponse(request);
  response.shouldKeepAlive = false;
  response.assignSocket(request.socket);
  // The server no longer passes this on.
  request.socket.on('drain', () => response.emit('drain'));
  return response.once('finish', () => request.socket.destroySoon());
}

/**
 * Gives the socket to the application, and checks `mayRespond` before each write. Resolves when it has closed.
 *
 * @param {Socket} socket @param {() => unknown} accept @param {() => boolean} mayRespond
 */
export async function runUpgrade(socket, accept, mayRespond) {
  const closed = new Promise((resolve) => socket.once('close', resolve));
  for (const name of /** @type {const} */ (['write', 'end'])) {
    const original = socket[name];
    /** @type {(...args: unknown[]) => any} */
    const guarded = (...args) => {
      if (!mayRespond()) socket.destroy();
      return Reflect.apply(original, socket, args);
    };
    socket[name] = guarded;
  }
  try {
    accept();
  } catch (error) {
    console.error(error);
    socket.destroy();
  }
  await closed;
  // A WebSocket library still delivers what it has buffered, and then its own `close`.
  await nextTurn();
}

/** Joins two sockets until both directions have ended, or either socket breaks. @param {Socket} one @param {Socket} other */
export function tunnel(one, other) {
  for (const [from, to] of [[one, other], [other, one]]) {
    from.on('error', () => {}).once('close', () => (from.readableEnded ? to.destroySoon() : to.destroy()));
    from.setTimeout(0).pipe(to);
  }
}
