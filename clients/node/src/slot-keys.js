/** Finds a key for each slot, for applications that compute slots themselves. */

import { hashOf } from './hashes/index.js';

/** @import { Snapshot } from '../index.js' */

/** Hashes 1, 2, 3 and so on, and remembers the first number of each slot. Digits contain no hash tag. */
export class SlotKeys {
  #hash = '';
  #seed = 0n;
  #numbers = new Uint32Array();
  #tried = 0;

  /** @param {Snapshot} snapshot @param {number} slot */
  find({ ring, hash, seed, slotBits }, slot) {
    const count = 2 ** slotBits;
    if (typeof slot !== 'number') throw new TypeError(`a slot is a number, not ${typeof slot}`);
    if (!Number.isInteger(slot) || slot < 0 || slot >= count) {
      throw new RangeError(`ring ${ring} has slots 0 to ${count - 1}, not ${slot}`);
    }
    if (hash !== this.#hash || seed !== this.#seed || count !== this.#numbers.length) {
      [this.#hash, this.#seed, this.#numbers, this.#tried] = [hash, seed, new Uint32Array(count), 0];
    }
    let sum;
    while (this.#numbers[slot] === 0) {
      sum ??= /** @type {import('./hashes/index.js').Hash} */ (hashOf(hash, seed));
      this.#tried += 1;
      this.#numbers[sum(Buffer.from(`${this.#tried}`)).hi >>> (32 - slotBits)] ||= this.#tried;
    }
    return `${this.#numbers[slot]}`;
  }
}
