/** Middleware for services on an exclusive ring. `docs/services/hooks.md` is its specification. */

import { once } from 'node:events';
import { createServer } from 'node:http';
import { Server as TcpServer } from 'node:net';
import { setTimeout as sleep } from 'node:timers/promises';

import { Deadline } from '../deadline.js';
import { toBytes } from '../keys.js';
import { needMs, withDefaults } from '../options.js';
import { MAX_HOPS, forward, stampOf } from './forward.js';
import { runHandler } from './handler.js';
import { Ticket, readAhead } from './hold.js';
import { Hooks } from './hooks.js';
import { messageOf, refuse, reply, replyToError, suspendTimeout, urlOf } from './http.js';
import { needUnreadBody } from './peek.js';
import { Peers } from './peers.js';
import { State, isNewer } from './state.js';
import { STOP_TIMEOUT_MS, Stop, isLongLived } from './stop.js';
import { MAX_COST } from './tally.js';
import { UnroutedUpgrades, routed } from './unrouted.js';
import { responseFor, runUpgrade } from './upgrade.js';

export { peekJson } from './peek.js';

/**
 * @import { IncomingMessage, Server, ServerResponse } from 'node:http'
 * @import { ExclusiveOptions } from '../../exclusive.js'
 * @import { Admission } from './admission.js'
 * @import { Destination } from './forward.js'
 * @import { Line } from './hold.js'
 *
 * @typedef {{ admission: Admission, ticket: Ticket | null } | Destination | string} Outcome A string is a refusal.
 */

/** How long an owner that is marked down has to start its response. It may be back, and waiting to be marked up. */
const DOWN_TIMEOUT_MS = 2_000;
/** A sidecar that has not called for this long has stopped. */
const SIDECAR_SILENCE_MS = 2_000;
const DEFAULT_GRACE_MS = 5_000;
const SHUTDOWN_POLL_MS = 50;

/** @type {Required<ExclusiveOptions>} */
const DEFAULTS = {
  key: () => null,
  export: () => null,
  import: () => {
    throw new Error('the source exported state, but this service has no import callback');
  },
  drop: () => {},
  prefix: '/annulus',
  holdMs: 10_000,
  abandonMs: 60_000,
  forwardTimeoutMs: 0,
  tls: null,
  worker: null,
};

export class Exclusive {
  #options;
  #hooks;
  #state;
  #peers;
  #unrouted;
  /** @type {WeakSet<Server>} */
  #servers = new WeakSet();
  /** @type {WeakMap<IncomingMessage, Admission>} */
  #admitted = new WeakMap();
  /** The requests that reached the middleware. Null once one with a key has not. @type {WeakSet<IncomingMessage> | null} */
  #seen = new WeakSet();
  /** @type {Map<string, Line>} */
  #lines = new Map();

  /** @param {ExclusiveOptions} options */
  constructor(options) {
    this.#options = checked(options);
    this.#state = new State(this.#options.worker);
    this.#peers = new Peers(this.#options.tls);
    this.#hooks = new Hooks(this.#state, this.#options, this.#peers, this.#options.export === DEFAULTS.export);
    this.#unrouted = this.#options.key === DEFAULTS.key ? null : new UnroutedUpgrades((request) => this.#keyOf(request));
  }

  /**
   * @param {(request: IncomingMessage, response: ServerResponse) => unknown} handler
   * @returns {(request: IncomingMessage, response: ServerResponse) => void}
   */
  wrap(handler) {
    if (typeof handler !== 'function') throw new TypeError(`handler: a function, not ${typeof handler}`);
    return (request, response) => {
      this.#serve(request, response, () => handler(request, response)).catch((error) => replyToError(response, error));
    };
  }

  /** @type {(request: IncomingMessage, response: ServerResponse, next: (error?: unknown) => void) => void} */
  middleware = (request, response, next) => {
    // Without an error, `next` would run the request unadmitted.
    const fail = (/** @type {unknown} */ error) => next(error instanceof Error ? error : new Error(`${error}`));
    this.#serve(request, response, () => void next()).catch(fail);
  };

  /** @param {IncomingMessage} request */
  ownership(request) {
    return this.#admitted.get(request)?.ownership;
  }

  /** @param {Server} server @param {{ graceMs?: number }} options */
  routeConnections(server, options = {}) {
    if (!(server instanceof TcpServer)) throw new TypeError('server: an http.Server, such as the one that app.listen() returns');
    const { graceMs } = withDefaults({ graceMs: DEFAULT_GRACE_MS }, options);
    needMs('graceMs', graceMs);
    this.#state.graceMs = graceMs;
    if (this.#servers.has(server)) return;
    this.#servers.add(server);
    routed.add(server);
    const { emit } = server;
    // A listener could not keep the others from running.
    server.emit = (/** @type {string} */ event, /** @type {any[]} */ ...args) => {
      if (event === 'request') this.#warnIfBypassed(args[0], args[1]);
      if (event !== 'upgrade') return Reflect.apply(emit, server, [event, ...args]);
      const [request, socket, head] = args;
      socket.on('error', () => {});
      this.#upgrade(request, head, () => Reflect.apply(emit, server, [event, ...args]))
        .catch((error) => replyToError(responseFor(request), error));
      return true;
    };
  }

  /** @param {IncomingMessage} request */
  leaving(request) {
    return this.#admitted.get(request)?.leaving ?? new AbortController().signal;
  }

  /** @param {IncomingMessage} request @param {PromiseLike<unknown>} work */
  waitFor(request, work) {
    const admission = this.#admitted.get(request);
    if (!admission) return;
    /** @type {Promise<unknown>} */
    const settled = Promise.resolve(work).catch(console.error).then(() => admission.pending?.delete(settled));
    (admission.pending ??= new Set()).add(settled);
  }

  /** @param {number} port */
  async serve(port, host = '127.0.0.1') {
    const server = createServer(this.wrap((_, response) => reply(response, 404, 'this service has only hooks')));
    await once(server.listen(port, host), 'listening');
    const listening = new AbortController();
    await Promise.race(['SIGTERM', 'SIGINT'].map((name) => once(process, name, { signal: listening.signal })));
    // A second signal ends the process.
    listening.abort();
    await this.shutdown().finally(() => server.close());
  }

  /** @param {IncomingMessage} request @param {number} cost */
  setCost(request, cost) {
    if (typeof cost !== 'number') throw new TypeError(`cost: a number, not ${typeof cost}`);
    if (!Number.isInteger(cost) || cost < 0 || cost > MAX_COST) {
      throw new RangeError(`cost: an integer from 0 to ${MAX_COST}, not ${cost}`);
    }
    const admission = this.#admitted.get(request);
    if (admission) admission.cost = cost;
  }

  servedSlots() {
    return this.#state.servedSlots();
  }

  async shutdown({ timeoutMs = STOP_TIMEOUT_MS } = {}) {
    needMs('timeoutMs', timeoutMs);
    const { graceMs } = this.#state;
    await this.#handOver(timeoutMs).finally(() => graceMs === null || this.#peers.stop(graceMs));
  }

  /** @param {number} timeoutMs */
  async #handOver(timeoutMs) {
    const [state, deadline] = [this.#state, new Deadline(timeoutMs)];
    state.stop = new Stop(performance.now(), timeoutMs);
    state.notify();
    while (state.drainError !== '') {
      const isOver = state.drainError !== null || deadline.leftMs === 0;
      const isSilent = performance.now() - state.lastLeaseCallMs >= SIDECAR_SILENCE_MS;
      if (isOver || isSilent) {
        const left = state.slotsLeft();
        if (left === 0) return;
        const reason = state.drainError ?? `${timeoutMs} ms have passed${isSilent ? ', and the sidecar has stopped calling' : ''}`;
        if (isOver) throw new Error(`${left} slot(s) were not handed over: ${reason}`);
      }
      if (state.stop.isLate) state.abandonRequests();
      await sleep(SHUTDOWN_POLL_MS);
    }
  }

  /** @param {IncomingMessage} request @param {ServerResponse} response @param {() => unknown} handler */
  async #serve(request, response, handler) {
    this.#seen?.add(request);
    this.#unrouted?.see(request);
    const { prefix } = this.#options;
    const [path] = urlOf(request).split('?', 1);
    if (path.startsWith(prefix)) {
      needUnreadBody(request);
      suspendTimeout(request);
      return this.#hooks.serve(path.slice(prefix.length), request, response);
    }
    const key = await this.#keyOf(request);
    if (key === null) return handler();
    needUnreadBody(request);
    const outcome = await this.#decide(key, request, () => readAhead(request, response));
    if (typeof outcome === 'string') return refuse(response, outcome);
    if ('owner' in outcome) {
      suspendTimeout(request);
      return forward(request, response, outcome, this.#peers, false);
    }
    const closable = this.#state.graceMs === null ? null : outcome.admission;
    return this.#run(request, outcome, (mayRespond) => (
      runHandler(request, response, handler, mayRespond, this.#options.abandonMs, closable)
    ));
  }

  /** @param {IncomingMessage} request @param {Buffer} head @param {() => unknown} accept */
  async #upgrade(request, head, accept) {
    const key = await this.#keyOf(request);
    if (key === null) return accept();
    const outcome = await this.#decide(key, request, () => {});
    if (typeof outcome === 'string') return refuse(responseFor(request), outcome);
    const { socket } = request;
    if ('owner' in outcome) {
      if (head.length > 0) socket.unshift(head);
      return forward(request, responseFor(request), outcome, this.#peers, true);
    }
    outcome.admission.close = () => void socket.destroy();
    return this.#run(request, outcome, (mayRespond) => runUpgrade(socket, accept, mayRespond));
  }

  /** Socket.IO answers its polling requests before any middleware. @param {IncomingMessage} request @param {ServerResponse} response */
  #warnIfBypassed(request, response) {
    response.once('finish', async () => {
      if (!this.#seen || this.#seen.has(request) || response.statusCode !== 200 || request.method === 'OPTIONS') return;
      if ((await this.#keyOf(request).catch(() => null)) === null || !this.#seen) return;
      this.#seen = null;
      process.emitWarning("a request with a key was answered before the Annulus middleware; give Socket.IO transports: ['websocket']");
    });
  }

  /** @param {IncomingMessage} request */
  async #keyOf(request) {
    let key;
    try {
      key = await this.#options.key(request);
    } catch (error) {
      if (!(error instanceof TypeError) || Reflect.get(request, 'body') !== undefined) throw error;
      throw new TypeError(`key: ${messageOf(error)}; if it needs the body, use await peekJson(request)`, { cause: error });
    }
    return key === null || key === undefined ? null : toBytes(key);
  }

  /**
   * @param {IncomingMessage} request @param {{ admission: Admission, ticket: Ticket | null }} admitted
   * @param {(mayRespond: () => boolean) => Promise<void>} run
   */
  async #run(request, { admission, ticket }, run) {
    const state = this.#state;
    this.#admitted.set(request, admission);
    admission.isLongLived = isLongLived(request);
    try {
      await run(() => !admission.revoked && state.lease.valid);
    } finally {
      admission.close = null;
      if (admission.pending) await admission.settled();
      state.finish(admission);
      ticket?.leave();
    }
  }

  /** @param {Uint8Array} key @param {IncomingMessage} request @param {() => void} onHold @returns {Promise<Outcome>} */
  async #decide(key, request, onHold) {
    const state = this.#state;
    const hold = new Deadline(this.#options.holdMs);
    const name = () => Buffer.from(key).toString('latin1');
    let restartTimeout = () => {};
    const enqueue = () => {
      onHold();
      restartTimeout = suspendTimeout(request);
      return new Ticket(this.#lines, name());
    };
    let ticket = this.#lines.size > 0 && this.#lines.has(name()) ? enqueue() : null;
    while (!request.socket.destroyed) {
      const slot = state.slotOf(key);
      const isFirst = ticket?.isFirst ?? true;
      if (slot !== null && isFirst) {
        const admission = state.admit(slot);
        const outcome = admission ? { admission, ticket } : this.#destination(slot, request);
        if (outcome) {
          ticket?.begin();
          restartTimeout();
          return outcome;
        }
      }
      if (hold.leftMs === 0) {
        ticket?.leave();
        if (slot === null) return 'no sidecar has attached to this service';
        if (!state.lease.valid) return 'this service has no lease';
        return state.served.has(slot) ? `gained has not succeeded for slot ${slot}` : `slot ${slot} is being handed over`;
      }
      ticket ??= enqueue();
      if (isFirst) ticket.block();
      await (isFirst ? state.changed(hold.leftMs) : ticket.turn(hold.leftMs));
    }
    ticket?.leave();
    return 'the caller has left';
  }

  /** Null if the request must wait. @param {number} slot @param {IncomingMessage} request @returns {Outcome | null} */
  #destination(slot, request) {
    const { routes } = this.#state;
    const stamp = stampOf(request);
    const owner = isNewer(stamp, routes) ? null : this.#state.otherOwner(slot);
    if (!owner) return null;
    if (stamp.hops >= MAX_HOPS) return `slot ${slot} has no owner within ${MAX_HOPS} hops`;
    const limitMs = this.#options.forwardTimeoutMs;
    const timeoutMs = routes.down.has(owner.node) ? Math.min(limitMs || Infinity, DOWN_TIMEOUT_MS) : limitMs;
    return { owner, stamp: { generation: routes.generation, epoch: routes.epoch, hops: stamp.hops + 1 }, timeoutMs };
  }
}

/** @param {ExclusiveOptions} options */
function checked(options) {
  if (options?.key === undefined && !options?.worker) throw new TypeError('key: a function from a request to its key is required');
  const all = withDefaults(DEFAULTS, options);
  for (const name of /** @type {const} */ (['key', 'export', 'import', 'drop'])) {
    if (typeof all[name] !== 'function') throw new TypeError(`${name}: a function, not ${typeof all[name]}`);
  }
  needMs('holdMs', all.holdMs);
  needMs('abandonMs', all.abandonMs);
  if (all.forwardTimeoutMs !== 0) needMs('forwardTimeoutMs', all.forwardTimeoutMs);
  for (const name of /** @type {const} */ (['tls', 'worker'])) {
    if (typeof all[name] !== 'object') throw new TypeError(`${name}: an object, not ${typeof all[name]}`);
  }
  const callbacks = [all.worker?.gained, all.worker?.run, all.worker?.lost].filter((one) => one !== undefined);
  if (all.worker && (callbacks.length === 0 || callbacks.some((one) => typeof one !== 'function'))) {
    throw new TypeError('worker: one or more of the functions gained, run and lost');
  }
  if (typeof all.prefix !== 'string' || !/^(\/[^/?#\s]+)+\/?$/.test(all.prefix)) {
    throw new TypeError(`prefix: a path such as /annulus, not ${JSON.stringify(all.prefix)}`);
  }
  return { ...all, prefix: all.prefix.replace(/\/?$/, '/') };
}
