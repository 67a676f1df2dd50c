/** Time limits for routed requests. */

export class Deadline {
  #at;

  /** @param {number} timeoutMs */
  constructor(timeoutMs) {
    this.#at = performance.now() + timeoutMs;
  }

  /** In whole milliseconds, which is the resolution of timers. */
  get leftMs() {
    return Math.max(0, Math.floor(this.#at - performance.now()));
  }
}

/**
 * Settles as `work` does, or rejects with the result of `onTimeout`.
 *
 * @template T
 * @param {number} timeoutMs @param {T | Promise<T>} work @param {() => Error} onTimeout @returns {Promise<T>}
 */
export function within(timeoutMs, work, onTimeout) {
  return new Promise((resolve, reject) => {
    /** @type {NodeJS.Immediate | undefined} */
    let expiry;
    // Timers run before I/O. After a stall of the event loop, read the replies that have arrived first.
    const timer = setTimeout(() => (expiry = setImmediate(() => reject(onTimeout()))), timeoutMs);
    Promise.resolve(work).then(resolve, reject).then(() => {
      clearTimeout(timer);
      clearImmediate(expiry);
    });
  });
}
