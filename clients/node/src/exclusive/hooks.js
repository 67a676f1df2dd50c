/** Serves the sidecar's hooks, and exports to other services. */

import { randomUUID } from 'node:crypto';
import { setImmediate as nextTurn } from 'node:timers/promises';

import { Deadline } from '../deadline.js';
import { toBytes } from '../keys.js';
import * as parse from './body.js';
import { HookError, MAX_REASON_BYTES, messageOf, reply } from './http.js';
import { SECRET_HEADER, Secrets } from './secret.js';
import { isNewer } from './state.js';
import { STOP_TIMEOUT_MS, Stop } from './stop.js';
import { digestOf, fetchSlots, writeFrame } from './transfer.js';

/**
 * @import { IncomingMessage, ServerResponse } from 'node:http'
 * @import { ExclusiveOptions } from '../../exclusive.js'
 * @import { Body } from './body.js'
 * @import { Peers } from './peers.js'
 * @import { Identity, State } from './state.js'
 *
 * @typedef {object} Call A hook on slots.
 * @property {Body} body
 * @property {Identity} identity
 * @property {number[]} slots
 * @property {AbortSignal} session Aborted, with a 409 as its reason, by the next `attach`.
 */

/** After this long, an export lets requests and leases run before its next slot. */
const MAX_TURN_MS = 5;

export class Hooks {
  #state;
  #options;
  #peers;
  #instance = randomUUID();
  #secrets;
  #isStateless;
  #attaches = 0;
  #session = { id: '', ended: new AbortController() };
  /** The end of the queue of changes to slots. @type {Promise<unknown>} */
  #lock = Promise.resolve();

  /** @type {Map<string, (body: Body, response: ServerResponse) => object | void | Promise<object | void>>} */
  #byName = new Map(Object.entries({
    attach: (/** @type {Body} */ body) => this.#attach(body),
    prepare: (/** @type {Body} */ body, /** @type {ServerResponse} */ { req }) => this.#copy(this.#call(body), null, req),
    release: (/** @type {Body} */ body) => this.#release(this.#call(body)),
    catch_up: (/** @type {Body} */ body, /** @type {ServerResponse} */ { req }) => this.#copy(this.#call(body), parse.cursorOf(body), req),
    gained: (/** @type {Body} */ body) => this.#gained(this.#call(body)),
    lost: (/** @type {Body} */ body) => this.#lost(this.#call(body)),
    lease: (/** @type {Body} */ body) => this.#lease(body),
    routes: (/** @type {Body} */ body) => this.#routes(body),
    export: (/** @type {Body} */ body, /** @type {ServerResponse} */ response) => this.#export(body, response),
  }));

  /** @param {State} state @param {Required<ExclusiveOptions>} options @param {Peers} peers @param {boolean} isStateless */
  constructor(state, options, peers, isStateless) {
    this.#isStateless = isStateless;
    this.#state = state;
    this.#options = options;
    this.#peers = peers;
    this.#secrets = new Secrets(options.tls !== null);
  }

  /** @param {string} name @param {IncomingMessage} request @param {ServerResponse} response */
  async serve(name, request, response) {
    const refusal = this.#secrets.refusal(`${request.headers[SECRET_HEADER] ?? ''}`);
    if (refusal !== null) return reply(response, 403, refusal);
    const hook = this.#byName.get(name);
    if (!hook) return reply(response, 404, `no hook is called ${name}`);
    if (request.method !== 'POST') return reply(response.setHeader('Allow', 'POST'), 405, 'hooks take POST');
    try {
      const result = await hook(await parse.readBody(request), response);
      if (name !== 'export') response.setHeader('Content-Type', 'application/json').end(JSON.stringify(result ?? {}));
    } catch (error) {
      // Once an export has begun, the target sees only a broken connection.
      if (response.headersSent) console.error(error);
      reply(response, error instanceof HookError ? error.status : 500, messageOf(error));
    }
  }

  /** @param {Body} body */
  #lease(body) {
    const { lease, tally, problem } = this.#state;
    if (body.instance === this.#instance) this.#state.extendLease(parse.leaseEndOf(body, lease.nowMs()));
    this.#state.lastLeaseCallMs = performance.now();
    if (body.drain?.instance === this.#instance) this.#state.drainError = `${body.drain.error ?? ''}`;
    return {
      instance: this.#instance,
      session: this.#session.id,
      now_ms: Math.floor(lease.nowMs()),
      load: tally.take(),
      // A lone surrogate would make the response invalid, and end the lease.
      problem: performance.now() < problem.untilMs ? Buffer.from(problem.text.slice(0, MAX_REASON_BYTES)).toString() : undefined,
      stopping: this.#state.stop !== null,
      stateless: this.#isStateless,
      guarded: this.#secrets.areRequired,
      local_only: this.#secrets.areRequired && this.#secrets.areLocalOnly,
    };
  }

  /** @param {Body} body */
  #routes(body) {
    const state = this.#state;
    const routes = parse.routesOf(body, state.identity);
    if (isNewer(state.routes, routes)) return;
    this.#peers.seeRoutes(state.routes, routes);
    state.routes = routes;
    state.notify();
  }

  /** @param {Body} body */
  async #attach(body) {
    const state = this.#state;
    const identity = parse.identityOf(body);
    const terms = parse.termsOf(body, identity);
    state.identity ??= identity;
    for (const field of /** @type {(keyof Identity)[]} */ (Object.keys(identity))) {
      const [found, first] = [identity[field], state.identity[field]];
      if (found !== first) throw new HookError(409, `this service has ${field} ${first}, not ${found}; restart it to change that`);
    }
    const id = `${this.#instance}-${++this.#attaches}`;
    this.#session.ended.abort(new HookError(409, 'a newer session has begun'));
    this.#session = { id, ended: new AbortController() };
    for (const slot of state.activeSlots()) state.revoke(slot, terms.get(slot));
    state.notify();
    await this.#lock;
    return { instance: this.#instance, session: id };
  }

  /** @param {Body} body @returns {Call} */
  #call(body) {
    const { identity } = this.#state;
    if (identity === null || body.session !== this.#session.id) throw new HookError(409, 'the session is not the current one');
    return { body, identity, slots: parse.slotList(body.slots, 'slots', identity), session: this.#session.ended.signal };
  }

  /** @param {Call} call */
  async #release({ body, slots, session }) {
    const state = this.#state;
    const { graceMs } = state;
    const endMs = performance.now() + parse.waitMsOf(body);
    const stoppingMs = parse.stoppingMsOf(body);
    const sidecarStop = stoppingMs === null ? null : new Stop(performance.now() - stoppingMs, STOP_TIMEOUT_MS);
    const refusal = (/** @type {number[]} */ busy) => ({ busy, grace_ms: graceMs === null ? undefined : Math.ceil(graceMs) });
    // Holding new requests would not help these.
    const stuck = slots.filter((slot) => state.admissionsOf(slot).some(({ isStuck }) => isStuck));
    if (stuck.length > 0 && endMs < Infinity) return refusal(stuck);
    for (const slot of slots) state.served.delete(slot);
    for (const slot of slots) for (const admission of state.admissionsOf(slot)) admission.signal();
    for (let busy = slots; (busy = busy.filter((slot) => state.isBusy(slot))).length > 0; ) {
      let leftMs = endMs - performance.now();
      if (leftMs <= 0) return refusal(busy);
      for (const admission of graceMs === null ? [] : busy.flatMap((slot) => state.admissionsOf(slot))) {
        leftMs = Math.min(leftMs, admission.closeIfOverdue(graceMs ?? 0, state.stop ?? sidecarStop));
      }
      await state.changed(leftMs < Infinity ? leftMs : undefined);
      session.throwIfAborted();
    }
    return { cursor: this.#instance };
  }

  /** @param {Call} call */
  async #gained({ body, identity, session }) {
    const state = this.#state;
    const generation = parse.u64(body.generation, 'generation');
    const terms = parse.termsOf(body, identity);
    for (const slot of parse.slotList(body.reassigned ?? [], 'reassigned', identity)) {
      const origin = state.origins.get(slot);
      // State of the given term is current even if the slot is not served, as after an aborted move.
      if (!terms.has(slot) || !origin || origin.term === terms.get(slot)) continue;
      session.throwIfAborted();
      state.revoke(slot);
      await this.#changeIdle(slot, session, () => this.#drop(slot));
    }
    await this.#change(session, () => {
      for (const [slot, term] of terms) {
        state.serve(Object.freeze({ slot, generation, term }));
        state.origins.set(slot, { term });
      }
      state.notify();
    });
  }

  /** @param {Call} call */
  async #lost({ slots, session }) {
    for (const slot of slots) this.#state.revoke(slot);
    for (const slot of slots) {
      await this.#changeIdle(slot, session, async () => {
        await this.#drop(slot);
        this.#state.origins.delete(slot);
      });
    }
  }

  /** `prepare` and `catch_up`. @param {Call} call @param {string | null} cursor @param {IncomingMessage} request */
  async #copy({ body, identity, slots, session }, cursor, request) {
    const { origins } = this.#state;
    const source = parse.address(body.source?.service, 'source.service');
    for (const slot of slots) this.#needUnserved(slot);
    // Only the hook's own secret is passed on, so a caller cannot make this service send one that the caller lacks.
    const secret = request.headers[SECRET_HEADER];
    const headers = { 'Content-Type': 'application/json', ...(secret && { [SECRET_HEADER]: secret }) };
    const options = { path: `${this.#options.prefix}export`, signal: session, headers, isLocalOnly: Boolean(secret) && this.#secrets.areLocalOnly };
    for (let first = 0; first < slots.length; first += parse.MAX_EXPORT_SLOTS) {
      const batch = slots.slice(first, first + parse.MAX_EXPORT_SLOTS);
      const digests = batch.map((slot) => origins.get(slot)?.digest ?? null);
      for await (const [slot, bytes] of fetchSlots(this.#peers, source, options, { ring: identity.ring, slots: batch, digests, cursor })) {
        await this.#changeIdle(slot, session, async () => {
          if (bytes !== null) return this.#import(slot, bytes);
          if (origins.get(slot)?.digest !== digests[batch.indexOf(slot)]) {
            throw new HookError(502, `${source} reported slot ${slot} as unchanged, but this service has no such copy`);
          }
        });
      }
    }
  }

  /** @param {Body} body @param {ServerResponse} response */
  async #export(body, response) {
    const state = this.#state;
    const ring = parse.text(body.ring, 'ring');
    if (state.identity?.ring !== ring) throw new HookError(409, `this service is not attached to ring ${ring}`);
    const wanted = parse.wantedOf(body, state.identity);
    const cursor = parse.cursorOf(body);
    if (cursor !== null && cursor !== this.#instance) throw new HookError(409, 'the source has restarted since the release');
    const needReleased = (/** @type {number} */ slot) => {
      if (cursor !== null && state.isActive(slot)) throw new HookError(409, `slot ${slot} is not released`);
    };
    for (const { slot } of wanted) needReleased(slot);
    response.setHeader('Content-Type', 'application/octet-stream');
    let turn = new Deadline(MAX_TURN_MS);
    for (const { slot, digest } of wanted) {
      if (turn.leftMs === 0) {
        await nextTurn();
        turn = new Deadline(MAX_TURN_MS);
      }
      if (response.destroyed) return;
      const bytes = await callback('export', slot, async () => toBytes((await this.#options.export(slot)) ?? '', 'slot'));
      needReleased(slot);
      await writeFrame(response, bytes, digest);
    }
    response.end();
  }

  /** @param {number} slot */
  #drop(slot) {
    this.#state.origins.set(slot, {});
    return callback('drop', slot, () => this.#options.drop(slot));
  }

  /** @param {number} slot @param {Buffer} bytes */
  async #import(slot, bytes) {
    const digest = digestOf(bytes);
    await this.#drop(slot);
    if (bytes.length > 0) await callback('import', slot, () => this.#options.import(slot, bytes));
    this.#state.origins.set(slot, { digest });
  }

  /** @param {number} slot */
  #needUnserved(slot) {
    if (this.#state.served.has(slot)) throw new HookError(409, `slot ${slot} is served here`);
  }

  /**
   * Changes a slot that is not served, after its last request has ended.
   *
   * @param {number} slot @param {AbortSignal} session @param {() => unknown} change
   */
  async #changeIdle(slot, session, change) {
    await this.#state.drain(slot, session);
    await this.#change(session, () => {
      this.#needUnserved(slot);
      return change();
    });
  }

  /** Runs `change` under the lock, if the session is still current. @param {AbortSignal} session @param {() => unknown} change */
  #change(session, change) {
    const done = this.#lock.then(() => {
      session.throwIfAborted();
      return change();
    });
    this.#lock = done.catch(() => {});
    return done;
  }
}

/**
 * Runs one of the application's callbacks, and names it if it fails.
 *
 * @template T
 * @param {string} name @param {number} slot @param {() => T} run
 */
async function callback(name, slot, run) {
  try {
    return await run();
  } catch (error) {
    throw new HookError(500, `${name} of slot ${slot} failed: ${messageOf(error)}`);
  }
}
