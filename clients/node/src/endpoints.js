/** Parses endpoint lists and warns when no endpoint works. */

import { endpointIsGood } from './validation.js';

const WARN_EVERY_MS = 30_000;

/**
 * Splits at commas, ignoring spaces, empty items, `http://` and a final slash.
 *
 * @param {string | readonly string[]} lists
 * @returns {string[]}
 */
export function parseEndpoints(lists) {
  const texts = [lists].flat();
  if (texts.some((text) => typeof text !== 'string')) {
    throw new TypeError('endpoints: a list of "host:port", or one comma-separated string');
  }
  const items = texts.flatMap((text) => text.split(',')).map((item) => item.trim());
  const endpoints = items.filter(Boolean).map((item) => item.replace(/^http:\/\/|\/$/g, ''));
  for (const endpoint of endpoints) {
    if (!endpointIsGood(endpoint)) throw new TypeError(`endpoint ${JSON.stringify(endpoint)} is not host:port`);
  }
  return endpoints;
}

/** The known endpoints that have failed since a server last answered. */
export class Outage {
  #ring;
  #endpoints;
  /** @type {Map<string, string>} */
  #failed = new Map();
  #nextWarning = 0;

  /** @param {string} ring @param {readonly string[]} endpoints */
  constructor(ring, endpoints) {
    this.#ring = ring;
    this.#endpoints = new Set(endpoints);
  }

  /** Replaces the known endpoints. @param {readonly string[]} endpoints */
  track(endpoints) {
    this.#endpoints = new Set(endpoints);
    this.#failed = new Map([...this.#failed].filter(([endpoint]) => this.#endpoints.has(endpoint)));
  }

  /** Records that a server answered. */
  clear() {
    this.#failed.clear();
  }

  /** Records a failure, and warns if every endpoint has failed. @param {string} endpoint @param {Error} error */
  fail(endpoint, error) {
    if (this.#endpoints.has(endpoint)) this.#failed.set(endpoint, `${endpoint}: ${error.message}`);
    const now = performance.now();
    if (this.#failed.size < this.#endpoints.size || now < this.#nextWarning) return;
    this.#nextWarning = now + WARN_EVERY_MS;
    const errors = [...this.#failed.values()].join('; ');
    process.emitWarning(`cannot watch ring ${this.#ring} on any server: ${errors}`, 'AnnulusWarning');
  }
}
