/** A request or a task in flight, and how it is told to end. */

import { ABANDON_NOTICE_MS } from './stop.js';

/**
 * @import { Ownership } from '../../exclusive.js'
 * @import { Stop } from './stop.js'
 */

export class Admission {
  revoked = false;
  cost = 1;
  startedMs = performance.now();
  /** A worker's task is no load. */
  isTask = false;
  isLongLived = false;
  /** Closes the request. Null if the middleware may not, or already has. @type {(() => void) | null} */
  close = null;
  /** Work that the application has added with `waitFor`. @type {Set<Promise<unknown>> | undefined} */
  pending;
  /** @type {number | null} */
  #signaledMs = null;
  /** @type {AbortController | undefined} */
  #leaving;

  /** @param {Ownership} ownership */
  constructor(ownership) {
    this.ownership = ownership;
  }

  get leaving() {
    this.#leaving ??= new AbortController();
    if (this.#signaledMs !== null) this.#leaving.abort();
    return this.#leaving.signal;
  }

  /** Whether it has ignored an earlier signal, and nothing more can end it. */
  get isStuck() {
    return this.#signaledMs !== null && this.close === null;
  }

  get hasIgnoredSignal() {
    return this.#signaledMs !== null && performance.now() >= this.#signaledMs + ABANDON_NOTICE_MS;
  }

  signal() {
    this.#signaledMs ??= performance.now();
    this.#leaving?.abort();
  }

  /** Signals it, and closes it without a grace. */
  cutOff() {
    const { close } = this;
    this.close = null;
    this.revoked ||= close !== null;
    close?.();
    this.signal();
  }

  /** Closes it if its grace has passed. Otherwise returns the time that is left. @param {number} graceMs @param {Stop | null} stop */
  closeIfOverdue(graceMs, stop) {
    if (this.#signaledMs === null || this.close === null) return Infinity;
    const latestMs = stop?.dueMs(graceMs, this.#signaledMs, this.isLongLived ? -Infinity : this.startedMs) ?? Infinity;
    const leftMs = Math.min(this.#signaledMs + graceMs, latestMs) - performance.now();
    if (leftMs > 0) return leftMs;
    this.cutOff();
    return Infinity;
  }

  async settled() {
    while (this.pending?.size) await Promise.all(this.pending);
  }
}
