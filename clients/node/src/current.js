/** The one reference that everything is answered by, and the only door to it. */

import * as delta from './delta.js';
import { Refused } from './refused.js';
import { Table } from './table.js';

/** What is held of one ring. Epochs only rise; what is refused changes nothing. */
export class Current {
  #ring;
  #clusterId;
  /** @type {Table | null} */
  #table = null;

  /** @param {string} ring @param {string | null} clusterId known beforehand, or told by the first snapshot */
  constructor(ring, clusterId = null) {
    this.#ring = ring;
    this.#clusterId = clusterId;
  }

  get table() {
    return this.#table;
  }

  /** What is held, as messages name it. */
  get place() {
    return this.#table && { ...this.#table.place, checksum: this.#table.message.checksum };
  }

  /**
   * Throws if a server is of another cluster or an older history.
   *
   * @param {{ clusterId: Uint8Array, generation: bigint }} server
   */
  checkServer({ clusterId, generation }) {
    const found = Buffer.from(clusterId).toString('hex');
    if (this.#clusterId !== null && found !== this.#clusterId) {
      throw new Refused('cluster', `belongs to cluster ${found}, expected ${this.#clusterId}; check the endpoints`);
    }
    if (this.#table !== null && generation < this.#table.place.generation) {
      throw new Error(`serves the outdated generation ${generation} of the ring`);
    }
  }

  /** Checks, compiles, then swaps; throws `Refused`. @param {import('./messages.js').SnapshotBytes} message */
  offer(message) {
    const held = this.#table?.place ?? null;
    const table = Table.open(message, { clusterId: this.#clusterId, ring: this.#ring, held }, this.#table);
    this.#clusterId = table.snapshot.clusterId;
    this.#table = table;
  }

  /** As `offer`, of what a decoded `Delta` leads to. */
  offerDelta(message) {
    if (this.#table === null) throw new Refused('base', 'a delta arrived without a base snapshot');
    this.offer(delta.apply(this.#table, message));
  }
}
