/** One connection to a Redis server, which runs the fence script. */

import { createHash } from 'node:crypto';
import { readFileSync } from 'node:fs';

import { Redis } from 'ioredis';

import { within } from './deadline.js';

/** @import { Deadline } from './deadline.js' */
/** @typedef {string | number | Buffer} Argument */

const SCRIPT = readFileSync(new URL('fence.lua', import.meta.url));
const SHA = createHash('sha1').update(SCRIPT).digest('hex');
/** The least age at which a connection is replaced, so that stale DNS does not cost one per request. */
const REDIAL_MS = 1_000;

/** A write was sent and got no reply. */
export class Unanswered extends Error {}

export class Connection {
  #redis;
  #ready;
  #options;
  /** The first connection error. ioredis rejects commands with a generic one. @type {Error | undefined} */
  #error;
  /** Commands that have timed out and are still unanswered. */
  #overdue = 0;
  #closed = false;
  #opened = performance.now();
  #running = 0;
  #retired = false;

  /** @param {string} address @param {Required<import('../redis.js').RedisCacheOptions>} options */
  constructor(address, options) {
    this.#options = options;
    this.#redis = new Redis({
      ...options.redis,
      host: address.replace(/^\[|\]?:[^:]*$/g, ''),
      port: Number(address.split(':').at(-1)),
      lazyConnect: true,
      connectTimeout: options.timeoutMs,
      disconnectTimeout: 0,
      enableReadyCheck: false,
      // A queued or replayed write could overwrite a later one.
      enableOfflineQueue: false,
      retryStrategy: null,
    });
    this.#redis.on('error', (error) => {
      this.#error ??= error;
      // After a failed SELECT, ioredis would carry on in database 0.
      this.close();
    });
    this.#ready = this.#bounded(this.#redis.connect());
    this.#ready.catch(() => this.close());
  }

  get closed() {
    return this.#closed || this.#redis.status === 'end';
  }

  /** Whether new requests need another connection. */
  get spent() {
    return this.closed || this.#retired;
  }

  /** Gives up a connection that may lead to the wrong server. It closes after its running requests. */
  retire() {
    if (this.#overdue > 0 || performance.now() - this.#opened < REDIAL_MS) return;
    this.#retired = true;
    if (this.#running === 0) this.close();
  }

  close() {
    if (this.closed) return;
    this.#closed = true;
    this.#redis.disconnect();
  }

  /**
   * Runs the script. Nothing is sent after the deadline.
   *
   * A write waits for its reply until the deadline and must not be repeated without one: the first request
   * could still be in the network, and would then undo a later write.
   *
   * @param {Argument[]} args @param {Deadline} deadline @param {boolean} isWrite
   */
  async run(args, deadline, isWrite) {
    let unanswered = false;
    /** @param {string} command @param {Argument} script */
    const send = (command, script) => {
      const sent = this.#send(command, [script, ...args], deadline);
      const bounded = this.#bounded(sent);
      if (!isWrite) return bounded;
      bounded.catch(() => {});
      unanswered = true;
      return sent.catch((error) => {
        unanswered = error.name !== 'ReplyError';
        throw error;
      });
    };
    const reply = this.#ready
      .then(() => send('evalsha', SHA))
      .catch((error) => {
        if (error.message.startsWith('NOSCRIPT')) return send('eval', SCRIPT);
        throw this.#error ?? error;
      });
    // One more millisecond, because a timer can fire just before the deadline.
    const result = within(deadline.leftMs + 1, reply, () => new Error('no reply before the deadline'));
    this.#running += 1;
    try {
      return /** @type {[status: number, epoch: number, ...results: (Buffer | null)[]]} */ (await result);
    } catch (error) {
      throw unanswered ? new Unanswered(/** @type {Error} */ (error).message) : error;
    } finally {
      this.#running -= 1;
      if (this.#retired && this.#running === 0) this.close();
    }
  }

  /** @param {string} command @param {Argument[]} args @param {Deadline} deadline */
  #send(command, args, deadline) {
    if (deadline.leftMs === 0) throw new Error('the deadline has passed');
    if (this.#overdue > 0) throw new Error(`no reply for more than ${this.#options.attemptTimeoutMs} ms`);
    if (this.closed || !this.#redis.stream.writable) throw new Error('the connection is closed');
    return this.#redis.callBuffer(command, args);
  }

  /**
   * Applies the attempt timeout. The connection then stays open until the caller's deadline has passed,
   * so that a late reply to a write still arrives.
   *
   * @param {Promise<unknown>} reply
   */
  #bounded(reply) {
    const { attemptTimeoutMs, timeoutMs } = this.#options;
    return within(attemptTimeoutMs, reply, () => {
      this.#overdue += 1;
      const timer = setTimeout(() => this.close(), timeoutMs).unref();
      const settle = () => {
        this.#overdue -= 1;
        clearTimeout(timer);
      };
      reply.then(settle, settle);
      return new Error(`no reply within ${attemptTimeoutMs} ms`);
    });
  }
}
