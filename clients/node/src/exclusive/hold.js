/** A request that waits: its place among those for its key, and its caller's leaving. */

/**
 * @import { IncomingMessage, ServerResponse } from 'node:http'
 * @typedef {{ tickets: Set<Ticket>, blocked: boolean }} Line `blocked` is whether the first request waits for its slot.
 */

/** How long a request that was held may keep the next one for its key waiting. */
const TURN_MS = 10;
const MAX_READ_AHEAD_BYTES = 4 << 20;

/**
 * Keeps a key's waiting requests in order of arrival. Otherwise a write whose caller has given up, behind a proxy that
 * keeps its connection open, could run after that caller's next write.
 */
export class Ticket {
  #lines;
  #key;
  #line;
  #held = false;
  #wake = () => {};

  /** @param {Map<string, Line>} lines @param {string} key */
  constructor(lines, key) {
    this.#lines = lines;
    this.#key = key;
    this.#line = lines.get(key) ?? { tickets: new Set(), blocked: false };
    lines.set(key, this.#line);
    this.#line.tickets.add(this);
  }

  get isFirst() {
    return this.#line.tickets.values().next().value === this;
  }

  /** Resolves when no earlier request is left, or after the timeout. @param {number} timeoutMs */
  async turn(timeoutMs) {
    /** @type {NodeJS.Timeout | undefined} */
    let timer;
    await new Promise((resolve) => {
      this.#wake = () => resolve(null);
      timer = setTimeout(resolve, timeoutMs);
    });
    clearTimeout(timer);
  }

  block() {
    this.#line.blocked = true;
  }

  /** Lets the next request go: at once, or if this one was held, within `TURN_MS`. */
  begin() {
    if (this.#line.blocked) for (const ticket of this.#line.tickets) ticket.#held = true;
    this.#line.blocked = false;
    if (this.#held) setTimeout(() => this.leave(), TURN_MS);
    else this.leave();
  }

  leave() {
    const { tickets } = this.#line;
    if (!tickets.delete(this)) return;
    const next = tickets.values().next().value;
    if (next) next.#wake();
    else this.#lines.delete(this.#key);
  }
}

/**
 * Buffers the body of a held request, because a closed connection shows only after the body.
 *
 * @param {IncomingMessage} request @param {ServerResponse} response
 */
export function readAhead(request, response) {
  if (request.complete || request.readableLength >= MAX_READ_AHEAD_BYTES) return;
  // Asking for more than there is raises the buffer's limit, and consumes nothing.
  request.read(MAX_READ_AHEAD_BYTES);
  // The server now leaves an unread body to the application.
  response.once('finish', () => request.resume());
}
