/** A connection, from its checkout to the end of its one transaction. */

import pg from 'pg';

import { ShardError } from './errors.js';
import { transactionCommand } from './statements.js';

/** @import { Transaction } from '../../postgres.js' */

const NO_ACTIVE_TRANSACTION = '25P01';

export class Session {
  #client;
  #isReleased = false;
  /** Why the connection broke between two statements. @type {Error | undefined} */
  #broken;
  #onError = (/** @type {Error} */ error) => void (this.#broken ??= error);

  /** @param {pg.PoolClient} client @param {string} shard its name in messages */
  constructor(client, shard) {
    this.#client = client.on('error', this.#onError);
    this.shard = shard;
  }

  /** Runs one of the adapter's statements. @param {string} text @param {unknown[]} [values] */
  async row(text, values) {
    const { rows } = await this.#client.query(text, values);
    return rows[0];
  }

  /**
   * Calls `work`, ends the transaction and releases the connection.
   *
   * @template T
   * @param {(db: Transaction) => T | Promise<T>} work
   */
  async run(work) {
    let hasEnded = false;
    /** Fails the whole transaction, since the callback may catch it after a ROLLBACK. @type {ShardError | undefined} */
    let refusal;
    const query = (/** @type {any[]} */ ...args) => {
      refusal ??= refuseNesting(args[0]);
      // The connection may by now be in another tenant's transaction.
      const error = hasEnded ? new ShardError('ended', 'the transaction has ended; await every query before its callback returns') : refusal ?? this.#broken;
      if (!error) return Reflect.apply(this.#client.query, this.#client, args);
      if (typeof args.at(-1) === 'function' || args[0]?.submit) throw error;
      return Promise.reject(error);
    };
    let result;
    try {
      result = await work({ query });
      if (refusal) throw refusal;
    } catch (error) {
      hasEnded = true;
      await this.rollBack();
      throw error;
    }
    hasEnded = true;
    await this.#commit();
    return result;
  }

  /** Releases the connection, and never fails. */
  async rollBack() {
    if (this.#isReleased) return;
    await this.#client.query('ROLLBACK').then(() => this.release(true), () => this.release(false));
  }

  /** Only the first call counts. Closing the connection interrupts its statement. @param {boolean} isReusable */
  release(isReusable) {
    if (this.#isReleased) return;
    this.#isReleased = true;
    this.#client.off('error', this.#onError);
    this.#client.release(!isReusable);
  }

  async #commit() {
    let wasOpen = true;
    const onNotice = (/** @type {{ code?: string }} */ { code }) => void (wasOpen &&= code !== NO_ACTIVE_TRANSACTION);
    this.#client.on('notice', onNotice);
    let command;
    try {
      if (this.#broken) throw this.#broken;
      ({ command } = await this.#client.query('COMMIT'));
    } catch (error) {
      this.release(error instanceof pg.DatabaseError && error.severity === 'ERROR');
      throw error;
    } finally {
      this.#client.off('notice', onNotice);
    }
    this.release(true);
    if (command === 'ROLLBACK') throw new ShardError('rolled-back', 'the transaction was rolled back, because one of its statements had failed');
    if (!wasOpen) throw new ShardError('ended', 'the callback ended its transaction with COMMIT or ROLLBACK; return or throw instead');
  }
}

/**
 * PostgreSQL has no nested transactions, so a query builder's COMMIT would commit the adapter's.
 *
 * @param {string | { text?: unknown } | undefined} query
 */
function refuseNesting(query) {
  const text = typeof query === 'string' ? query : query?.text;
  const command = typeof text === 'string' && transactionCommand(text);
  if (!command) return undefined;
  return new ShardError('ended', `the callback tried to run ${command} inside the adapter's transaction, which is therefore rolled back; `
    + 'return to commit, throw to roll back, and use SAVEPOINT to nest');
}
