/** What a service knows about its slots, its routes and its requests in flight. */

import { hashOf } from '../hashes/index.js';
import { hashTag } from '../keys.js';
import { Admission } from './admission.js';
import { Lease } from './lease.js';
import { Tally } from './tally.js';
import { SlotWorker } from './worker.js';

/**
 * @import { Ownership, Worker } from '../../exclusive.js'
 * @import { Stop } from './stop.js'
 *
 * @typedef {{ ring: string, node: string, hash: string, seed: bigint, hash_tags: boolean, slot_bits: number }} Identity
 * @typedef {{ generation: bigint, epoch: bigint }} Version
 * @typedef {{ node: string, service: string | null }} Peer
 * @typedef {Version & { owners: number[], nodes: Peer[], down: Set<string> }} Routes
 *
 * @typedef {object} Origin Where a slot's state comes from. Neither field is set while it is incomplete.
 * @property {bigint} [term] The term in which it was last served.
 * @property {string} [digest] Of the copy that was imported, and has not been served since.
 */

/** @param {Version} version @param {Version} other */
export function isNewer(version, other) {
  return version.generation === other.generation ? version.epoch > other.epoch : version.generation > other.generation;
}

export class State {
  lease = new Lease(() => this.#expire());
  /** How long after its signal a release closes a request. Null if none is closed. @type {number | null} */
  graceMs = null;
  /** Whether a WebSocket with a key has bypassed the middleware. */
  tally = new Tally();
  /** A worker's last failure. */
  problem = { text: '', untilMs: -Infinity };
  /** Set by the shutdown call. @type {Stop | null} */
  stop = null;
  /** The sidecar's answer to `stopping`: why it cannot drain, or '' once it has. @type {string | null} */
  drainError = null;
  lastLeaseCallMs = -Infinity;
  /** @type {Routes} */
  routes = { generation: 0n, epoch: 0n, owners: [], nodes: [], down: new Set() };
  /** @type {Map<number, Ownership>} */
  served = new Map();
  /** @type {Map<number, Origin>} */
  origins = new Map();
  /** @type {Identity | null} */
  identity = null;
  /** @type {ReturnType<typeof hashOf>} */
  #hash;
  /** @type {Map<number, Set<Admission>>} */
  #inFlight = new Map();
  /** @type {Set<() => void>} */
  #waiters = new Set();
  /** @type {Map<number, SlotWorker>} */
  #workers = new Map();
  /** Slots whose worker is in a task for which a handover no longer waits. @type {Set<number>} */
  #abandonedWorkers = new Set();
  #worker;

  /** @param {Worker | null} worker */
  constructor(worker) {
    this.#worker = worker;
  }

  /** Null before the first `attach`. @param {Uint8Array} key */
  slotOf(key) {
    if (this.identity === null) return null;
    const { hash, seed, hash_tags: hashTags, slot_bits: slotBits } = this.identity;
    this.#hash ??= hashOf(hash, seed);
    return this.#hash ? this.#hash(hashTags ? hashTag(key) : key).hi >>> (32 - slotBits) : null;
  }

  servedSlots() {
    return this.lease.valid ? [...this.served.keys()].sort((a, b) => a - b) : [];
  }

  /** Counts the slots that are served or routed here. A released slot is routed here until it has switched. */
  slotsLeft() {
    const { owners, nodes } = this.routes;
    const routed = [...owners.keys()].filter((slot) => nodes[owners[slot]]?.node === this.identity?.node);
    return new Set([...routed, ...this.served.keys()]).size;
  }

  /** The slot's owner by the routes, unless that is this node. @param {number} slot */
  otherOwner(slot) {
    const owner = this.routes.nodes[this.routes.owners[slot]];
    return owner && owner.node !== this.identity?.node ? owner : null;
  }

  /** Counts a request as in flight until `finish`, if it may run now. @param {number} slot @returns {Admission | null} */
  admit(slot) {
    const ownership = this.served.get(slot);
    if (!ownership || !this.lease.valid) return null;
    const worker = this.#workers.get(slot);
    return !this.#worker || (worker?.isReady && !worker.isOver) ? this.begin(ownership) : null;
  }

  /** @param {Ownership} ownership */
  begin(ownership) {
    const [admission, { slot }] = [new Admission(ownership), ownership];
    this.#inFlight.set(slot, (this.#inFlight.get(slot) ?? new Set()).add(admission));
    return admission;
  }

  /** @param {Admission} admission */
  finish(admission) {
    const { slot } = admission.ownership;
    if (admission.isTask) this.#abandonedWorkers.delete(slot);
    else this.tally.add(slot, admission.cost, performance.now() - admission.startedMs);
    this.#forget(admission);
  }

  /** Stops waiting for what has ignored its signal. The process is about to exit, so waiting would lose the slot's state. */
  abandonRequests() {
    const overdue = [...this.#inFlight.values()].flatMap((admissions) => [...admissions].filter(({ hasIgnoredSignal }) => hasIgnoredSignal));
    for (const admission of overdue) {
      admission.revoked = true;
      admission.cutOff();
      if (admission.isTask) this.#abandonedWorkers.add(admission.ownership.slot);
      this.#forget(admission);
    }
    if (overdue.length > 0) process.emitWarning(`abandoned ${overdue.length} request(s) that ignored their signal`, 'AnnulusWarning');
  }

  /** @param {Admission} admission */
  #forget(admission) {
    const { slot } = admission.ownership;
    const admissions = this.#inFlight.get(slot);
    admissions?.delete(admission);
    if (admissions?.size) return;
    this.#inFlight.delete(slot);
    if (!this.served.has(slot)) this.notify();
  }

  /** @param {number} slot */
  hasRequests(slot) {
    return this.#inFlight.has(slot);
  }

  /** @param {number} slot */
  admissionsOf(slot) {
    return [...(this.#inFlight.get(slot) ?? [])];
  }

  /** Whether a request or a worker still runs in the slot. @param {number} slot */
  isBusy(slot) {
    return this.#inFlight.has(slot) || (this.#workers.has(slot) && !this.#abandonedWorkers.has(slot));
  }

  /** Whether requests can change the slot's state. @param {number} slot */
  isActive(slot) {
    return this.served.has(slot) || this.isBusy(slot);
  }

  /** The slots for which `isActive` holds. */
  activeSlots() {
    return new Set([...this.served.keys(), ...this.#inFlight.keys(), ...this.#workers.keys()]);
  }

  /** @param {Ownership} ownership */
  serve(ownership) {
    const { slot, generation, term } = ownership;
    this.revoke(slot, term);
    const worker = this.#workers.get(slot);
    if (worker) worker.isOver ||= worker.ownership.generation !== generation;
    for (const admission of this.admissionsOf(slot)) if (admission.ownership.generation !== generation) admission.signal();
    this.served.set(slot, ownership);
    this.#startWorker(slot);
  }

  /**
   * Stops serving a slot and fails its requests in flight, except in the term to keep.
   *
   * @param {number} slot @param {bigint} [keptTerm]
   */
  revoke(slot, keptTerm) {
    if (this.served.get(slot)?.term !== keptTerm) this.served.delete(slot);
    const worker = this.#workers.get(slot);
    if (worker && worker.ownership.term !== keptTerm) {
      worker.isOver = true;
      this.notify();
    }
    for (const admission of this.admissionsOf(slot)) {
      if (admission.ownership.term === keptTerm) continue;
      admission.revoked = true;
      admission.cutOff();
    }
  }

  /** @param {number} untilMs */
  extendLease(untilMs) {
    if (this.lease.extend(untilMs)) for (const slot of this.served.keys()) this.#startWorker(slot);
    this.notify();
  }

  #expire() {
    for (const worker of this.#workers.values()) worker.isOver = true;
    for (const admissions of this.#inFlight.values()) for (const admission of admissions) admission.cutOff();
    this.notify();
  }

  /** @param {number} slot */
  #startWorker(slot) {
    const ownership = this.served.get(slot);
    if (!this.#worker || !ownership || this.#workers.has(slot) || !this.lease.valid) return;
    const worker = new SlotWorker(this, this.#worker, ownership);
    this.#workers.set(slot, worker);
    worker.run().finally(() => {
      this.#workers.delete(slot);
      this.#startWorker(slot);
      this.notify();
    });
  }

  /** Waits until nothing runs in a slot that is not served. @param {number} slot @param {AbortSignal} session */
  async drain(slot, session) {
    while (this.isBusy(slot) && !this.served.has(slot)) {
      session.throwIfAborted();
      await this.changed();
    }
  }

  /** Resolves at the next `notify`, or after the timeout. @param {number} [timeoutMs] @returns {Promise<void>} */
  changed(timeoutMs) {
    return new Promise((resolve) => {
      const wake = () => {
        clearTimeout(timer);
        this.#waiters.delete(wake);
        resolve();
      };
      const timer = timeoutMs === undefined ? undefined : setTimeout(wake, timeoutMs);
      this.#waiters.add(wake);
    });
  }

  notify() {
    for (const wake of this.#waiters) wake();
  }
}
