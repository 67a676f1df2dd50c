/** Tracks the control plane's servers as they are replaced. */

import { endpointIsGood } from './validation.js';

const MAX_LEARNED = 16;

/** The configured endpoints, and the servers that the cluster last listed. */
export class Servers {
  #configured;
  /** @type {string[]} */
  #current = [];
  /** @type {string[]} */
  #removed = [];
  /** Orders lists by generation, then by log index. */
  version = 0n;

  /** @param {readonly string[]} configured */
  constructor(configured) {
    this.#configured = configured;
  }

  /**
   * Adopts a list unless it is empty or older.
   *
   * @param {{ generation: bigint, logIndex: bigint, endpoints: string[] }} list
   */
  learn({ generation, logIndex, endpoints }) {
    const version = (generation << 64n) | logIndex;
    const current = endpoints.slice(0, MAX_LEARNED).filter(endpointIsGood);
    if (current.length === 0 || version < this.version) return;
    const listed = [...this.#removed, ...this.#current];
    this.#removed = this.#configured.filter((one) => listed.includes(one) && !current.includes(one));
    this.#current = current;
    this.version = version;
  }

  /** Configured, learned and removed endpoints, in order of preference. @returns {string[][]} */
  groups() {
    return [
      this.#configured.filter((one) => !this.#removed.includes(one)),
      this.#current.filter((one) => !this.#configured.includes(one)),
      this.#removed,
    ];
  }
}
