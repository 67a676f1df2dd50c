/** What a service knows about its slots, its routes and its requests in flight. */

import { hashOf } from '../hashes/index.js';
import { hashTag } from '../keys.js';
import { Lease } from './lease.js';
import { Tally } from './tally.js';

/**
 * @import { Ownership } from '../../exclusive.js'
 *
 * @typedef {{ ring: string, node: string, hash: string, seed: bigint, hash_tags: boolean, slot_bits: number }} Identity
 * @typedef {{ generation: bigint, epoch: bigint }} Version
 * @typedef {{ node: string, service: string | null }} Peer
 * @typedef {Version & { owners: number[], nodes: Peer[] }} Routes
 * @typedef {{ ownership: Ownership, revoked: boolean, cost: number, startedMs: number }} Admission A request in flight.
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
  lease = new Lease();
  tally = new Tally();
  stopping = false;
  /** The sidecar's answer to `stopping`: why it cannot drain, or '' once it has. @type {string | null} */
  drainError = null;
  lastLeaseCallMs = -Infinity;
  /** @type {Routes} */
  routes = { generation: 0n, epoch: 0n, owners: [], nodes: [] };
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
  /** Slots whose last request in flight wakes the waiters. @type {Set<number>} */
  #awaited = new Set();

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
    const admission = { ownership, revoked: false, cost: 1, startedMs: performance.now() };
    this.#inFlight.set(slot, (this.#inFlight.get(slot) ?? new Set()).add(admission));
    return admission;
  }

  /** @param {Admission} admission */
  finish(admission) {
    const { slot } = admission.ownership;
    this.tally.add(slot, admission.cost, performance.now() - admission.startedMs);
    const admissions = this.#inFlight.get(slot);
    admissions?.delete(admission);
    if (admissions?.size) return;
    this.#inFlight.delete(slot);
    if (this.#awaited.delete(slot)) this.notify();
  }

  /** Whether requests can change the slot's state. @param {number} slot */
  isActive(slot) {
    return this.served.has(slot) || this.#inFlight.has(slot);
  }

  /** The slots for which `isActive` holds. */
  activeSlots() {
    return new Set([...this.served.keys(), ...this.#inFlight.keys()]);
  }

  /**
   * Stops serving a slot and fails its requests in flight, except in the term to keep.
   *
   * @param {number} slot @param {bigint} [keptTerm]
   */
  revoke(slot, keptTerm) {
    if (this.served.get(slot)?.term !== keptTerm) this.served.delete(slot);
    for (const admission of this.#inFlight.get(slot) ?? []) admission.revoked ||= admission.ownership.term !== keptTerm;
  }

  /** Waits until the slot has no request in flight. @param {number} slot @param {AbortSignal} session */
  async drain(slot, session) {
    while (this.#inFlight.has(slot)) {
      session.throwIfAborted();
      this.#awaited.add(slot);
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
