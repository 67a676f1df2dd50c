/** The service's lease, and the clock that measures it. */

import os from 'node:os';

/** A smaller difference between the wall clock and the monotonic clock is rounding or scheduling. */
const CLOCK_STEP_MS = 50;

export class Lease {
  #untilMs = -Infinity;
  #sleptMs = 0;
  #wallOffsetMs = Date.now() - performance.now();
  #bootOffsetMs = bootOffsetMs(performance.now());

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

  /** @param {number} untilMs */
  extend(untilMs) {
    this.#untilMs = Math.max(this.#untilMs, untilMs);
  }
}

/** @param {number} awakeMs */
function bootOffsetMs(awakeMs) {
  return process.platform === 'linux' ? os.uptime() * 1_000 - awakeMs : 0;
}
