/** The connections to one server, and one attempt to open a transaction there. */

import { setMaxListeners } from 'node:events';

import pg from 'pg';

import { CallError } from '../router.js';
import { connectFailure, enterFailure, isFromStandby } from './errors.js';
import { Session } from './session.js';

/** A server that is silent for this long is tried again on another connection. */
const SILENCE_MS = 5_000;

export class Pool {
  #pool;
  #shard;
  #hasConnected = false;
  #closing = new AbortController();

  /** @param {pg.PoolConfig} config @param {string} shard its name in messages */
  constructor(config, shard) {
    this.#shard = shard;
    // An 'error' event without a listener would end the process. The pool drops the connection by itself.
    this.#pool = new pg.Pool({ connectionTimeoutMillis: SILENCE_MS, ...config }).on('error', () => {});
    this.#pool.on('connect', (client) => {
      this.#hasConnected = true;
      client.on('error', () => {});
    });
    setMaxListeners(0, this.#closing.signal);
  }

  /**
   * Takes a connection, runs `begin` and calls `enter`. Throws a `CallError` if another attempt may succeed.
   *
   * @template T
   * @param {string} begin @param {(session: Session) => Promise<T>} enter @param {number} timeoutMs
   * @returns {Promise<[Session, T]>}
   */
  async open(begin, enter, timeoutMs) {
    const deadline = performance.now() + timeoutMs;
    const connecting = this.#pool.connect().catch((error) => {
      throw connectFailure(error, this.#hasConnected);
    });
    const client = await this.#interruptible(connecting, timeoutMs, () => connecting.then((late) => late.release(), () => {}));
    const session = new Session(client, this.#shard);
    const beginning = session.row(begin).then(() => enter(session)).catch(async (error) => {
      // The same name may lead to the primary by now.
      if (isFromStandby(error)) session.release(false);
      else await session.rollBack();
      throw enterFailure(error, this.#shard);
    });
    const leftMs = Math.min(SILENCE_MS, deadline - performance.now());
    return [session, await this.#interruptible(beginning, leftMs, () => session.release(false))];
  }

  /** Interrupts the openings, and waits for the open transactions. */
  close() {
    this.#closing.abort();
    return this.#pool.end();
  }

  /**
   * Settles as `work` does, unless the time runs out or the pool is closed first.
   *
   * @template T
   * @param {Promise<T>} work @param {number} timeoutMs @param {() => unknown} abandon @returns {Promise<T>}
   */
  #interruptible(work, timeoutMs, abandon) {
    const { signal } = this.#closing;
    return new Promise((resolve, reject) => {
      const stop = () => {
        clearTimeout(timer);
        signal.removeEventListener('abort', interrupt);
      };
      const interrupt = () => {
        stop();
        abandon();
        reject(new Interrupted(this.#shard));
      };
      const timer = setTimeout(interrupt, Math.max(0, timeoutMs));
      signal.addEventListener('abort', interrupt);
      work.finally(stop).then(resolve, reject);
      if (signal.aborted) interrupt();
    });
  }
}

export class Interrupted extends CallError {
  /** @param {string} shard */
  constructor(shard) {
    super('unavailable', { cause: new Error(`${shard} did not answer, or its pool had no free connection`) });
  }
}

/**
 * Returns `config` with another server.
 *
 * @param {pg.PoolConfig} config @param {string} address host:port
 */
export function withAddress(config, address) {
  const [, host, port] = /^\[?(.+?)\]?:(\d+)$/.exec(address) ?? [];
  if (!host) throw new TypeError(`address ${JSON.stringify(address)} is not host:port`);
  const url = config.connectionString;
  // A connection string overrides the other options, and its last parameters override the rest of it.
  const connectionString = url && `${url}${url.includes('?') ? '&' : '?'}host=${host}&port=${port}`;
  return { ...config, host, port: Number(port), connectionString };
}
