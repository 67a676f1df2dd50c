/** Keeps a client from waiting for a dead server on every request. */

/** The time between two probes is ten times what the failed attempt took, within these bounds. */
const SPACING = 10;
const MIN_MS = 1_000;
const MAX_MS = 30_000;

/** Whether a server's last connection failed, and when to try it again. */
export class Outage {
  #nextProbe = -Infinity;
  #intervalMs = 0;

  /** Whether a request should try the server. One request per interval is the probe. */
  admits() {
    const now = performance.now();
    if (now < this.#nextProbe) return false;
    this.#nextProbe = now + this.#intervalMs;
    return true;
  }

  /** Records the result of an attempt. @param {boolean} failed @param {number} began By `performance.now()`. */
  note(failed, began) {
    const now = performance.now();
    this.#intervalMs = failed ? Math.min(Math.max(SPACING * (now - began), MIN_MS), MAX_MS) : 0;
    this.#nextProbe = now + this.#intervalMs;
  }
}
