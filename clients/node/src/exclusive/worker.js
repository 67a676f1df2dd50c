/** Runs the application's code for as long as a slot is owned. */

import { once } from 'node:events';
import { setTimeout as sleep } from 'node:timers/promises';

import { messageOf } from './http.js';

/**
 * @import { Ownership, Worker } from '../../exclusive.js'
 * @import { State } from './state.js'
 */

const RETRY_MS = 1_000;
/** How long `lease` reports a failure. A callback that keeps failing does so again within this time. */
const REPORT_MS = 10_000;

/** One slot's worker, from `gained` to `lost`. */
export class SlotWorker {
  /** Whether `gained` has succeeded, so that requests may run. */
  isReady = false;
  /** Whether the slot or the lease was lost. A release that is aborted does not count. */
  isOver = false;
  #state;
  #worker;

  /** @param {State} state @param {Worker} worker @param {Ownership} ownership */
  constructor(state, worker, ownership) {
    this.#state = state;
    this.#worker = worker;
    this.ownership = ownership;
  }

  async run() {
    const [state, worker, { ownership }] = [this.#state, this.#worker, this];
    // The application's code must not run in the middle of a hook's change.
    await null;
    if (!this.#isServed || !(await this.#task('gained', (signal) => worker.gained?.(ownership, signal), false))) return;
    this.isReady = true;
    state.notify();
    while (!this.isOver && state.lease.valid) {
      if (this.#isServed) await this.#task('run', (signal) => worker.run?.(ownership, signal), true);
      // The slot may yet resume.
      else if (state.hasRequests(ownership.slot)) await state.changed();
      else break;
    }
    this.isReady = false;
    try {
      await worker.lost?.(ownership);
    } catch (error) {
      this.#report('lost', error);
    }
  }

  /** @param {string} name @param {unknown} error */
  #report(name, error) {
    const what = `${name} of slot ${this.ownership.slot} failed:`;
    console.error(what, error);
    this.#state.problem = { text: `${what} ${messageOf(error)}`, untilMs: performance.now() + REPORT_MS };
  }

  get #isServed() {
    return !this.isOver && this.#state.lease.valid && this.#state.served.has(this.ownership.slot);
  }

  /**
   * Calls `work` until it succeeds or the slot is leaving.
   *
   * @param {string} name @param {(signal: AbortSignal) => unknown} work
   * @param {boolean} untilLeaving Whether to wait for that even after a success.
   */
  async #task(name, work, untilLeaving) {
    const task = this.#state.begin(this.ownership);
    task.isTask = true;
    const signal = task.leaving;
    try {
      while (!signal.aborted) {
        try {
          await work(signal);
          if (untilLeaving && !signal.aborted) await once(signal, 'abort');
          return true;
        } catch (error) {
          if (!signal.aborted) this.#report(name, error);
          await sleep(RETRY_MS, null, { signal, ref: false }).catch(() => {});
        }
      }
      return false;
    } finally {
      this.#state.finish(task);
    }
  }
}
