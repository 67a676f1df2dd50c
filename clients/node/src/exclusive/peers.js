/** The connections to other services, and the requests that are forwarded on them. */

import { Agent, request } from 'node:http';
import { Agent as TlsAgent } from 'node:https';
import { isIP } from 'node:net';

/**
 * @import { RequestOptions } from 'node:http'
 * @import { ConnectionOptions } from 'node:tls'
 * @import { Routes } from './state.js'
 * @typedef {{ node: string, isUpgrade: boolean, abort: (reason: string) => void }} Forwarding
 */

/** Well below the 5 s after which servers close idle connections, because a request is never sent twice. */
const IDLE_MS = 1_000;
/** TCP probes end a stream from a host that has vanished. */
const PROBE_AFTER_MS = 2_000;
/** The owner and the caller have their own limits. */
const MAX_HEADER_BYTES = 1 << 20;

export class Peers {
  #agent;
  #protocol;
  /** @type {Set<Forwarding>} */
  #running = new Set();
  /** Set when the shutdown call of a service with a grace has returned. @type {number | null} */
  #stopAfterMs = null;

  /** @param {ConnectionOptions | null} tls */
  constructor(tls) {
    const pooling = { keepAlive: true, timeout: IDLE_MS };
    this.#agent = tls ? new TlsAgent({ ...tls, ...pooling }) : new Agent(pooling);
    this.#protocol = tls ? 'https:' : 'http:';
  }

  /** @param {string} service host:port @param {RequestOptions} options */
  request(service, options) {
    const colon = service.lastIndexOf(':');
    const [host, port] = [service.slice(0, colon).replace(/^\[(.*)\]$/, '$1'), Number(service.slice(colon + 1))];
    // The certificate must match the address, and not the caller's Host.
    const address = { protocol: this.#protocol, host, port, servername: isIP(host) ? '' : host };
    const outgoing = request({ ...address, agent: this.#agent, maxHeaderSize: MAX_HEADER_BYTES, ...options });
    return outgoing.once('socket', (socket) => socket.setKeepAlive(true, PROBE_AFTER_MS));
  }

  /** Returns a function to call when the request has ended. @param {Forwarding} forwarding */
  track(forwarding) {
    this.#running.add(forwarding);
    this.#stopOne(forwarding);
    return () => void this.#running.delete(forwarding);
  }

  /** Fails the requests to each member that `next` marks down, or that was down and has now left. @param {Routes} last @param {Routes} next */
  seeRoutes(last, next) {
    for (const { node, abort } of this.#running) {
      const hasFailed = last.down.has(node) ? !next.nodes.some((peer) => peer.node === node) : next.down.has(node);
      if (hasFailed) abort('it is marked down');
    }
  }

  /** Ends the forwarded connections, which would keep the server from stopping. @param {number} graceMs */
  stop(graceMs) {
    this.#stopAfterMs = graceMs;
    for (const forwarding of this.#running) this.#stopOne(forwarding);
  }

  /** @param {Forwarding} forwarding */
  #stopOne(forwarding) {
    if (this.#stopAfterMs === null) return;
    const stop = () => this.#running.has(forwarding) && forwarding.abort('the forwarding service is stopping');
    setTimeout(stop, forwarding.isUpgrade ? 0 : this.#stopAfterMs).unref();
  }
}
