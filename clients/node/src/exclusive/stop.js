/** The one grace that all releases of a stopping node share. A grace for each batch would outlast the stop. */

/** @import { IncomingMessage } from 'node:http' */

/** The usual timeout of a stop. It fits a termination grace period of 30 s. */
export const STOP_TIMEOUT_MS = 25_000;
/** How long a handler always has to react to its signal. */
const NOTICE_MS = 100;
/** How long an ordinary request may always run. */
const MIN_REQUEST_MS = 500;
/** How long a request has had its signal before a shutdown call abandons it. */
export const ABANDON_NOTICE_MS = 1_000;

export class Stop {
  #beganMs;
  #cutoffMs;
  #lateMs;

  /** @param {number} beganMs @param {number} timeoutMs */
  constructor(beganMs, timeoutMs) {
    this.#beganMs = beganMs;
    // The second half of the timeout is kept for moving the state.
    this.#cutoffMs = beganMs + timeoutMs / 2;
    this.#lateMs = beganMs + timeoutMs * 0.6;
  }

  /** Whether a shutdown call abandons requests. Those that were closed at half time have had time to end. */
  get isLate() {
    return performance.now() >= this.#lateMs;
  }

  /**
   * When a request is closed at the latest.
   *
   * @param {number} graceMs @param {number} signaledMs @param {number} startedMs -Infinity if it is long-lived.
   */
  dueMs(graceMs, signaledMs, startedMs) {
    const sharedMs = Math.min(Math.max(startedMs, this.#beganMs) + graceMs, this.#cutoffMs);
    return Math.max(sharedMs, signaledMs + NOTICE_MS, startedMs + MIN_REQUEST_MS);
  }
}

/** Whether it opens a WebSocket or an event stream, which does not end by itself. @param {IncomingMessage} request */
export function isLongLived({ headers }) {
  return headers.upgrade?.toLowerCase() === 'websocket' || headers.accept?.toLowerCase() === 'text/event-stream';
}
