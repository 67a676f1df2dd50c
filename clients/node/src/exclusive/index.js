/** Middleware for services on an exclusive ring. `docs/reference/hooks.md` is its specification. */

import { Agent } from 'node:http';
import { setTimeout as sleep } from 'node:timers/promises';

import { Deadline } from '../deadline.js';
import { toBytes } from '../keys.js';
import { needMs, withDefaults } from '../options.js';
import { MAX_HOPS, forward, stampOf } from './forward.js';
import { runHandler } from './handler.js';
import { Ticket, readAhead } from './hold.js';
import { Hooks } from './hooks.js';
import { refuse, replyToError, urlOf } from './http.js';
import { State, isNewer } from './state.js';
import { MAX_COST } from './tally.js';

/**
 * @import { IncomingMessage, ServerResponse } from 'node:http'
 * @import { ExclusiveOptions } from '../../exclusive.js'
 * @import { Line } from './hold.js'
 * @import { Admission } from './state.js'
 */

/** Well below the 5 s after which servers close idle connections, because a request is never sent twice. */
const IDLE_MS = 1_000;
/** A sidecar that has not called for this long has stopped. */
const SIDECAR_SILENCE_MS = 2_000;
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
};

export class Exclusive {
  #options;
  #hooks;
  #state = new State();
  #agent = new Agent({ keepAlive: true, timeout: IDLE_MS });
  /** @type {WeakMap<IncomingMessage, Admission>} */
  #admitted = new WeakMap();
  /** @type {Map<string, Line>} */
  #lines = new Map();

  /** @param {ExclusiveOptions} options */
  constructor(options) {
    this.#options = checked(options);
    this.#hooks = new Hooks(this.#state, this.#options, this.#agent, this.#options.export === DEFAULTS.export);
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

  async shutdown({ timeoutMs = 25_000 } = {}) {
    needMs('timeoutMs', timeoutMs);
    const [state, deadline] = [this.#state, new Deadline(timeoutMs)];
    state.stopping = true;
    while (state.drainError !== '') {
      const isOver = state.drainError !== null || deadline.leftMs === 0;
      if (isOver || performance.now() - state.lastLeaseCallMs >= SIDECAR_SILENCE_MS) {
        const left = state.slotsLeft();
        if (left === 0) return;
        if (isOver) throw new Error(`${left} slot(s) were not handed over: ${state.drainError ?? `${timeoutMs} ms have passed`}`);
      }
      await sleep(SHUTDOWN_POLL_MS);
    }
  }

  /** @param {IncomingMessage} request @param {ServerResponse} response @param {() => unknown} handler */
  async #serve(request, response, handler) {
    const { prefix } = this.#options;
    const [path] = urlOf(request).split('?', 1);
    if (path.startsWith(prefix)) {
      needUnreadBody(request);
      return this.#hooks.serve(path.slice(prefix.length), request, response);
    }
    const key = await this.#options.key(request);
    if (key === null || key === undefined) return handler();
    needUnreadBody(request);
    return this.#route(toBytes(key), request, response, handler);
  }

  /**
   * @param {Uint8Array} key @param {IncomingMessage} request @param {ServerResponse} response
   * @param {() => unknown} handler
   */
  async #route(key, request, response, handler) {
    const state = this.#state;
    const hold = new Deadline(this.#options.holdMs);
    const name = () => Buffer.from(key).toString('latin1');
    const enqueue = () => {
      readAhead(request, response);
      return new Ticket(this.#lines, name());
    };
    let ticket = this.#lines.size > 0 && this.#lines.has(name()) ? enqueue() : null;
    while (!request.socket.destroyed) {
      const slot = state.slotOf(key);
      const isFirst = ticket?.isFirst ?? true;
      if (slot !== null && isFirst) {
        const admission = state.admit(slot);
        if (admission) {
          this.#admitted.set(request, admission);
          ticket?.begin();
          const mayRespond = () => !admission.revoked && state.lease.valid;
          const ended = runHandler(request, response, handler, mayRespond, this.#options.abandonMs);
          return ended.finally(() => {
            state.finish(admission);
            ticket?.leave();
          });
        }
        const stamp = stampOf(request);
        const owner = isNewer(stamp, state.routes) ? null : state.otherOwner(slot);
        if (owner) {
          ticket?.begin();
          if (stamp.hops >= MAX_HOPS) return refuse(response, `slot ${slot} has no owner within ${MAX_HOPS} hops`);
          const { generation, epoch } = state.routes;
          return forward(request, response, owner, { generation, epoch, hops: stamp.hops + 1 }, this.#agent);
        }
      }
      if (hold.leftMs === 0) {
        ticket?.leave();
        if (slot === null) return refuse(response, 'no sidecar has attached to this service');
        return refuse(response, state.lease.valid ? `slot ${slot} is being handed over` : 'this service has no lease');
      }
      ticket ??= enqueue();
      if (isFirst) ticket.block();
      await (isFirst ? state.changed(hold.leftMs) : ticket.turn(hold.leftMs));
    }
    ticket?.leave();
  }
}

/** Checked for local requests too, so that the mistake shows before the first handover. @param {IncomingMessage} request */
function needUnreadBody(request) {
  if (request.readableDidRead) {
    throw new Error('the request body was already read; put the Annulus middleware before any body parser');
  }
}

/** @param {ExclusiveOptions} options */
function checked(options) {
  if (options?.key === undefined) throw new TypeError('key: a function from a request to its key is required');
  const all = withDefaults(DEFAULTS, options);
  for (const name of /** @type {const} */ (['key', 'export', 'import', 'drop'])) {
    if (typeof all[name] !== 'function') throw new TypeError(`${name}: a function, not ${typeof all[name]}`);
  }
  needMs('holdMs', all.holdMs);
  needMs('abandonMs', all.abandonMs);
  if (typeof all.prefix !== 'string' || !/^(\/[^/?#\s]+)+\/?$/.test(all.prefix)) {
    throw new TypeError(`prefix: a path such as /annulus, not ${JSON.stringify(all.prefix)}`);
  }
  return { ...all, prefix: all.prefix.replace(/\/?$/, '/') };
}
