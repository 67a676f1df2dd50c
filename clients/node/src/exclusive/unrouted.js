/** Refuses the upgrades with a key on servers that `routeConnections` has not set up, since no middleware sees them. */

import { subscribe } from 'node:diagnostics_channel';
import { IncomingMessage } from 'node:http';

import { reply, replyToError } from './http.js';
import { responseFor } from './upgrade.js';

/** @import { Server, Socket } from 'node:net' */

const REASON = 'a WebSocket with a key needs a connection grace; call exclusive.routeConnections(server)';

/** The servers that `routeConnections` has set up. @type {WeakSet<Server>} */
export const routed = new WeakSet();

export class UnroutedUpgrades {
  #keyOf;
  /** @type {WeakSet<Server>} */
  #watched = new WeakSet();
  /** The servers that are known to use the middleware. @type {WeakSet<Server>} */
  #own = new WeakSet();
  #hasWarned = false;

  /** @param {(request: IncomingMessage) => Promise<unknown>} keyOf Resolves to null for a request without a key. */
  constructor(keyOf) {
    this.#keyOf = keyOf;
    // An upgrade can be a server's first request, and nothing tells beforehand which servers use the middleware.
    subscribe('net.server.socket', (message) => this.#watch(Reflect.get(/** @type {{ socket: Socket }} */ (message).socket, 'server')));
  }

  /** Notes the server of a request that has reached the middleware. @param {IncomingMessage} request */
  see({ socket }) {
    const server = Reflect.get(socket, 'server');
    if (server) this.#own.add(server);
  }

  /** @param {Server | null | undefined} server */
  #watch(server) {
    if (!server?.listenerCount('upgrade') || routed.has(server) || this.#watched.has(server)) return;
    this.#watched.add(server);
    const { emit } = server;
    // A listener could not keep the others from running.
    server.emit = (/** @type {string} */ event, /** @type {any[]} */ ...args) => {
      const pass = () => Reflect.apply(emit, server, [event, ...args]);
      if (event !== 'upgrade' || routed.has(server)) return pass();
      args[1].on('error', () => {});
      this.#check(server, args[0], pass).catch((error) => replyToError(responseFor(args[0]), error));
      return true;
    };
  }

  /** @param {Server} server @param {IncomingMessage} request @param {() => unknown} accept */
  async #check(server, request, accept) {
    // A key function that was written for Express needs its methods.
    const extended = server.listeners('request').map((app) => Reflect.get(app, 'request')).find((one) => one instanceof IncomingMessage);
    if (extended) Object.setPrototypeOf(request, extended);
    const key = await this.#keyOf(request).catch((error) => {
      if (this.#own.has(server)) throw error;
      return null;
    });
    if (key === null) return void accept();
    if (!this.#hasWarned) process.emitWarning(REASON);
    this.#hasWarned = true;
    reply(responseFor(request), 403, REASON);
  }
}
