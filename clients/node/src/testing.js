/** A client whose ring a test changes by hand. Its snapshots pass the same checks as a cluster's. */

import { EventEmitter, once } from 'node:events';

import { difference } from './client.js';
import { needMs, withDefaults } from './options.js';
import { SlotKeys } from './slot-keys.js';
import { Table } from './table.js';
import { checkedMember, checkedOptions, snapshotOf } from './testing-snapshot.js';

/**
 * @import { Key, Status } from '../index.js'
 * @import { TestMember, TestRingOptions } from '../testing.js'
 * @import { Entry } from './testing-snapshot.js'
 */

/** @type {Required<TestRingOptions>} */
const DEFAULTS = { ring: 'test', rf: 1, slotBits: 10, hashTags: false };

export class TestRing {
  #options;
  #table;
  /** @type {Map<string, Entry>} */
  #members = new Map();
  #slotKeys = new SlotKeys();
  #nextHandle = 0;
  #closed = false;
  #events = new EventEmitter().setMaxListeners(0);

  /** @param {readonly (string | TestMember)[]} members @param {TestRingOptions} [options] */
  constructor(members, options = {}) {
    if (!Array.isArray(members)) throw new TypeError(`members: an array, not ${typeof members}`);
    this.#options = checkedOptions(withDefaults(DEFAULTS, options));
    for (const member of members) this.#add(member);
    this.#table = this.#tableAfter(null);
  }

  /** @param {string | TestMember} member */
  join(member) {
    this.#add(member);
    this.#publish();
  }

  /** @param {string} nodeId */
  remove(nodeId) {
    this.#members.delete(this.#member(nodeId).nodeId);
    this.#publish();
  }

  /** @param {string} nodeId */
  markDown(nodeId) {
    this.#member(nodeId).up = false;
    this.#publish();
  }

  /** @param {string} nodeId */
  markUp(nodeId) {
    this.#member(nodeId).up = true;
    this.#publish();
  }

  table() {
    return this.#table;
  }

  /** @param {Key} key */
  lookup(key) {
    return this.#table.lookup(key);
  }

  /** @param {number} slot */
  slotKey(slot) {
    return this.#slotKeys.find(this.#table.snapshot, slot);
  }

  /** @returns {Status} */
  status() {
    const { ring } = this.#options;
    const { place } = this.#table;
    const accepted = Number(place.epoch);
    return { ring, place, source: 'test', ageMs: 0, endpoint: null, lastError: null, accepted, refused: {}, fork: false };
  }

  /** @param {number | bigint} [epoch] @param {number} [timeoutMs] */
  async waitFor(epoch = 1, timeoutMs) {
    if (timeoutMs !== undefined) needMs('timeoutMs', timeoutMs);
    const expiry = new AbortController();
    const timer = timeoutMs === undefined ? undefined : setTimeout(() => expiry.abort(), timeoutMs);
    while (!this.#closed && !expiry.signal.aborted && this.#table.place.epoch < epoch) {
      await once(this.#events, 'change', { signal: expiry.signal }).catch(() => {});
    }
    clearTimeout(timer);
    return this.#table.place.epoch >= epoch;
  }

  /** @param {Table} table @param {number} [timeoutMs] */
  async refresh(table, timeoutMs = 0) {
    if (timeoutMs !== 0) await this.waitFor(table.place.epoch + 1n, timeoutMs);
    return this.#table !== table;
  }

  changes() {
    // A generator would read the table only when it is first asked.
    return this.#changesSince(this.#table);
  }

  async close() {
    this.#closed = true;
    this.#events.emit('change');
  }

  /** @param {Table} before */
  async *#changesSince(before) {
    while (await this.waitFor(before.place.epoch + 1n)) {
      const after = this.#table;
      yield difference(before, after);
      before = after;
    }
  }

  /** @param {string | TestMember} member */
  #add(member) {
    const checked = checkedMember(member);
    if (this.#members.has(checked.nodeId)) throw new RangeError(`${checked.nodeId} is already a member`);
    this.#members.set(checked.nodeId, { ...checked, handle: this.#nextHandle++, up: true });
  }

  /** @param {string} nodeId */
  #member(nodeId) {
    const member = this.#members.get(nodeId);
    if (!member) throw new RangeError(`${nodeId} is not a member; the members are [${[...this.#members.keys()].join(', ')}]`);
    return member;
  }

  #publish() {
    this.#table = this.#tableAfter(this.#table);
    this.#events.emit('change');
  }

  /** @param {Table | null} previous @returns {Table} */
  #tableAfter(previous) {
    const held = previous?.place ?? null;
    const message = snapshotOf([...this.#members.values()], this.#options, held);
    return Table.open(message, { clusterId: null, ring: this.#options.ring, held });
  }
}
