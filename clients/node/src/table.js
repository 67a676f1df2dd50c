/** A snapshot laid out for lookup: immutable, so one reference is enough to swap it. */

import { hashOf } from './hashes/index.js';
import { U64, toBigInt } from './hashes/u64.js';
import { hashTag, toBytes } from './keys.js';
import { decodePlacement, nextToken } from './placement.js';
import { resolveReadSets } from './read-sets.js';
import { readRf, writeHandles } from './sets.js';
import { openSnapshot, readTable } from './snapshot.js';

/**
 * @typedef {import('./read-sets.js').ReadSet} ReadSet
 */

/** The ring has no node for this key: it is not founded yet. */
export class NoOwner extends Error {
  constructor(message) {
    super(message);
    this.name = 'NoOwner';
  }
}

/** Where a key lives, at one epoch. */
export class Lookup {
  #hi;
  #lo;
  #table;

  /** @param {ReadSet} set @param {Table} table @param {number} hi @param {number} lo @param {number} slot */
  constructor(set, table, hi, lo, slot) {
    this.nodes = set.nodes;
    this.toTry = set.toTry;
    this.generation = table.place.generation;
    this.epoch = table.place.epoch;
    this.slot = slot;
    this.#table = table;
    this.#hi = hi;
    this.#lo = lo;
  }

  get owner() {
    return this.nodes[0];
  }

  get readSet() {
    return this.nodes;
  }

  get writeSet() {
    return this.#table.writeSetOf(this.slot);
  }

  get underReplicated() {
    return this.nodes.length < readRf(this.#table.snapshot);
  }

  /** Made when it is asked for: a BigInt costs more than the rest of a lookup. */
  get hash() {
    return toBigInt(this.#hi, this.#lo);
  }

  /** [start, end], of which the start is not in it: the piece of the circle that the key is in. */
  get range() {
    const shift = BigInt(64 - this.#table.snapshot.slotBits), slot = BigInt(this.slot);
    return [BigInt.asUintN(64, (slot << shift) - 1n), ((slot + 1n) << shift) - 1n];
  }
}

/** A verified snapshot, its bytes and its read sets. O(slots x rf) to make. */
export class Table {
  #hash;
  #shift;
  #byHandle;
  #reads;
  /** @type {import('./snapshot.js').Opened | null} */
  #opened = null;
  /** @type {ReadSet[]} */
  #sets;
  /** @type {import('../index.js').Placement | undefined} */
  #placement;

  /**
   * @param {import('./messages.js').SnapshotBytes} message @param {import('./snapshot.js').Snapshot} snapshot
   * @param {Table | null} previous its read sets are reused; no closure here may capture it
   */
  constructor(message, snapshot, previous = null) {
    this.message = message;
    this.snapshot = snapshot;
    const { generation, epoch } = snapshot;
    this.place = Object.freeze({ generation, epoch, checksum: message.checksum.toString('hex') });
    const hash = hashOf(snapshot.hash, snapshot.seed);
    this.#hash = snapshot.hashTags ? (key) => hash(hashTag(key)) : hash;
    // The slot is the top bits of a hash, at most 20, so of its high word.
    this.#shift = 32 - snapshot.slotBits;
    this.#byHandle = new Map(snapshot.members.map((member) => [member.handle, member]));
    this.#reads = readTable(snapshot);
    const resolved = previous && { reads: previous.#reads, byHandle: previous.#byHandle, sets: previous.#sets };
    this.#sets = resolveReadSets(this.#reads, this.#byHandle, resolved);
  }

  /**
   * Checks a decoded `SnapshotBytes` and compiles it; throws `Refused`.
   *
   * @param {import('./messages.js').SnapshotBytes} message @param {import('./snapshot.js').Expect} expect
   * @param {Table | null} previous what it shares with `message` is not hashed, decoded or checked again
   */
  static open(message, expect, previous = null) {
    const opened = openSnapshot(message, expect, previous && previous.#opened);
    const table = new Table(message, opened.snapshot, previous);
    table.#opened = opened;
    return table;
  }

  /** This epoch's strategy and tokens, decoded on first use; throws `Refused`. */
  get placement() {
    const { sections } = this.message;
    this.#placement ??= decodePlacement(sections[0], sections.slice(1, 1 + this.snapshot.members.length));
    return this.#placement;
  }

  /** The token at which the walk for `key` starts; null if the ring has no tokens. @param {string | Uint8Array} key */
  tokenOf(key) {
    return nextToken(this.placement, this.lookup(key).range[1]);
  }

  get slotCount() {
    return this.#sets.length;
  }

  /** The read set of a slot, owner first; empty where nobody owns it. @param {number} slot */
  nodesOf(slot) {
    return this.#sets[slot].nodes;
  }

  /** The members that must receive a slot's writes. @param {number} slot */
  writeSetOf(slot) {
    return writeHandles(this.snapshot, slot)?.map((handle) => this.#byHandle.get(handle)) ?? this.nodesOf(slot);
  }

  /** Where `key` lives; throws `NoOwner`. @param {string | Uint8Array} key */
  lookup(key) {
    return this.#find(this.#hash(toBytes(key)));
  }

  /** Where keys of this hash live; throws `NoOwner`. @param {bigint} hash */
  lookupHash(hash) {
    return this.#find(new U64(hash));
  }

  /** @param {U64} hash */
  #find({ hi, lo }) {
    const slot = hi >>> this.#shift;
    const set = this.#sets[slot];
    if (set.nodes.length === 0) {
      throw new NoOwner(`epoch ${this.place.epoch}: no node owns slot ${slot}; the ring has no nodes yet`);
    }
    return new Lookup(set, this, hi, lo, slot);
  }
}
