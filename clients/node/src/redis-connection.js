/** One connection to a Redis server. It never reconnects, so it cannot reach a server that it has not identified. */

import { Redis } from 'ioredis';

import { within } from './deadline.js';
import { Clock } from './redis-clock.js';
import { Unanswered, isReplyError } from './redis-errors.js';
import { Identity } from './redis-identity.js';
import { isConfined, needOwnHost } from './redis-password.js';

/** @import { Deadline } from './deadline.js' */
/**
 * @typedef {string | number | Buffer} Argument
 * @typedef {[name: string, ...args: Argument[]]} Command
 */

/** The least age at which a connection is replaced, so that stale DNS does not cost one per request. */
const REDIAL_MS = 1_000;
/** How long a connection sends no load reports after an ACL denied one. */
const DENIED_PAUSE_MS = 60_000;

export class Connection {
  #redis;
  #ready;
  #options;
  /** Unset until a request needs it, and again after a fault. @type {Promise<Identity> | undefined} */
  #identity;
  #clock = new Clock();
  /** The running reading of the clock. @type {Promise<void> | undefined} */
  #reading;
  /** The latest check of the identity. */
  #check = Promise.resolve();
  /** The first connection error. ioredis rejects commands with a generic one. @type {Error | undefined} */
  #error;
  /** Commands that have timed out and are still unanswered. */
  #overdue = 0;
  #closed = false;
  #opened = performance.now();
  #running = 0;
  #retired = false;
  #reportsResumeAt = -Infinity;

  /** @param {string} address @param {Required<import('../redis.js').RedisCacheOptions>} options */
  constructor(address, options) {
    this.#options = options;
    const { tls } = options.redis;
    const host = address.replace(/^\[|\]?:[^:]*$/g, '');
    this.#redis = new Redis({
      ...options.redis,
      // Trusts an intermediate in the CA file, as the agents do.
      tls: tls && typeof tls !== 'string' ? { allowPartialTrustChain: true, ...tls } : tls,
      host,
      port: Number(address.split(':').at(-1)),
      lazyConnect: true,
      connectTimeout: options.timeoutMs,
      disconnectTimeout: 0,
      enableReadyCheck: false,
      // A queued or replayed write could overwrite a later one.
      enableOfflineQueue: false,
      retryStrategy: null,
      // A maintenance handoff would swap the socket for one to another server.
      maintNotifications: 'disabled',
    });
    this.#redis.on('error', (error) => {
      this.#error ??= error;
      // After a failed SELECT, ioredis would carry on in database 0.
      this.close();
    });
    this.#ready = this.#bounded(this.#connect(host));
    this.#ready.catch(() => this.close());
  }

  /** ioredis logs in as soon as it has connected, so the host is checked first. @param {string} host */
  async #connect(host) {
    if (isConfined(this.#options)) {
      await needOwnHost(host, this.#options.redis.family);
      if (this.closed) throw new Error('the connection is closed');
    }
    await this.#redis.connect();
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
   * Sends one pipeline, but nothing after the deadline. A write waits for its replies until then.
   *
   * Returns a reply or an error for each command. With a `fault`, the commands ran, but possibly on a server whose
   * role has changed. Throws `Unanswered` if writes were sent and timed out; after other errors nothing was written.
   *
   * @param {(identity: Identity, clockOffset: number) => Command[]} build
   * @param {Deadline} deadline @param {boolean} isWrite
   * @param {string} [report] A load report to publish on the way.
   * @param {boolean} [needsClock] Whether the clock's offset must be current.
   */
  async send(build, deadline, isWrite, report, needsClock) {
    let sent = false;
    const exchange = async () => {
      const identity = await (this.#identity ??= this.#identify());
      if (needsClock && this.#clock.isDue) this.#reading ??= this.#readClock();
      // Other requests wait too, so that all keep their order.
      await this.#reading;
      if (identity.fault) throw identity.fault;
      const clockOffset = this.#clock.offset;
      const commands = build(identity, clockOffset);
      if (deadline.leftMs === 0) throw new Error('the deadline has passed');
      const pending = this.#pipeline(commands, identity, isWrite, report);
      sent = true;
      const bounded = this.#bounded(pending);
      bounded.catch(() => {});
      return { replies: await (isWrite ? pending : bounded), identity, fault: identity.fault, clockOffset };
    };
    const expired = () => new (isWrite && sent ? Unanswered : Error)('no reply before the deadline');
    this.#running += 1;
    try {
      // One more millisecond, because a timer can fire just before the deadline.
      return await within(deadline.leftMs + 1, exchange(), expired);
    } finally {
      this.#running -= 1;
      if (this.#retired && this.#running === 0) this.close();
    }
  }

  #readClock() {
    this.#needOpen();
    const reading = this.#clock.read(() => this.#bounded(this.#redis.time()));
    const finish = () => (this.#reading = undefined);
    reading.then(finish, finish);
    return reading;
  }

  async #identify() {
    try {
      await this.#ready;
      this.#needOpen();
      const askedAt = performance.now();
      const sections = Promise.all([this.#redis.info('server'), this.#redis.info('replication')]);
      const [server, replication] = await this.#bounded(sections);
      return new Identity(server, replication, askedAt);
    } catch (error) {
      this.#identity = undefined;
      throw this.#error ?? error;
    }
  }

  /**
   * Writes the commands, and a check of the identity if one is due. The promise never rejects.
   *
   * @param {Command[]} commands @param {Identity} identity @param {boolean} isWrite @param {string} [report]
   * @returns {Promise<unknown[]>}
   */
  #pipeline(commands, identity, isWrite, report) {
    this.#needOpen();
    /** @param {Error} error */
    const explain = (error) => {
      if (isReplyError(error)) return error;
      return new (isWrite ? Unanswered : Error)((this.#error ?? error).message);
    };
    const { stream } = this.#redis;
    // Concurrent requests share one system call, here and in Redis.
    stream.cork();
    process.nextTick(() => stream.uncork());
    if (report) this.#publish(report);
    const replies = commands.map(([name, ...args]) => this.#redis.callBuffer(name, args).catch(explain));
    if (identity.claimCheck()) this.#check = this.#recheck(identity);
    // An earlier check that is still running decides these replies too.
    return Promise.all([Promise.all(replies), this.#check]).then(([all]) => all);
  }

  /** No request waits for the reply. @param {string} report */
  #publish(report) {
    if (performance.now() < this.#reportsResumeAt) return;
    this.#redis.publish('annulus:load', report).catch((error) => {
      if (isReplyError(error, 'NOPERM')) this.#reportsResumeAt = performance.now() + DENIED_PAUSE_MS;
    });
  }

  /** @param {Identity} identity */
  async #recheck(identity) {
    try {
      identity.check(await this.#redis.info('replication'));
    } catch (error) {
      if (!identity.fault) this.#identity = undefined;
      identity.fault ??= /** @type {Error} */ (error);
    }
  }

  #needOpen() {
    if (this.#overdue > 0) throw new Error(`no reply for more than ${this.#options.attemptTimeoutMs} ms`);
    if (this.closed || !this.#redis.stream.writable) throw this.#error ?? new Error('the connection is closed');
  }

  /**
   * Applies the attempt timeout. The connection then stays open until the caller's deadline has passed,
   * so that a late reply to a write still arrives.
   *
   * @template T
   * @param {Promise<T>} reply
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
