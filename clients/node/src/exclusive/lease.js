/** The service's lease, and the clock that measures it. */

import os from 'node:os';

/** A smaller difference between the wall clock and the monotonic clock is rounding or scheduling. */
const CLOCK_STEP_MS = 50;
const MAX_TIMER_MS = 2 ** 31 - 1;

export class Lease {
  #untilMs = -Infinity;
  #sleptMs = 0;
  #wallOffsetMs = Date.now() - performance.now();
  #bootOffsetMs = bootOffsetMs(performance.now());
  /** @type {NodeJS.Timeout | undefined} */
  #timer;
  #onExpiry;

  /** @param {() => void} [onExpiry] May be called more than once. */
  constructor(onExpiry = () => {}) {
    this.#onExpiry = onExpiry;
  }

  /**
   * On Linux, `performance.now` stops during system sleep. `os.uptime` does not, but it reads a file, so it is
   * consulted only after the wall clock has jumped.
   */
  nowMs() {
    const awakeMs = performance.now();
    const wallOffsetMs = Date.now() - awakeMs;
    if (Math.abs(wallOffsetMs - this.#wallOffsetMs) > CLOCK_STEP_MS) {
      this.#wallOffsetMs = wallOffsetMs;
      this.#sleptMs = Math.max(this.#sleptMs, bootOffsetMs(awakeMs) - this.#bootOffsetMs);
    }
    return awakeMs + this.#sleptMs;
  }

  get valid() {
    return this.nowMs() < this.#untilMs;
  }

  /** Returns whether the lease had lapsed. @param {number} untilMs */
  extend(untilMs) {
    if (untilMs <= Math.max(this.#untilMs, this.nowMs())) return false;
    const hadLapsed = !this.valid;
    // After a freeze, this call may run before the timer does.
    if (hadLapsed) this.#onExpiry();
    this.#untilMs = untilMs;
    this.#watch();
    return hadLapsed;
  }

  #watch() {
    clearTimeout(this.#timer);
    const leftMs = this.#untilMs - this.nowMs();
    if (leftMs <= 0) this.#onExpiry();
    else this.#timer = setTimeout(() => this.#watch(), Math.min(leftMs, MAX_TIMER_MS)).unref();
  }
}

/** @param {number} awakeMs */
function bootOffsetMs(awakeMs) {
  return process.platform === 'linux' ? os.uptime() * 1_000 - awakeMs : 0;
}
