/** One node's Redis server: runs fenced requests, and turns their failures into `CacheError`s. */

import { Connection } from './redis-connection.js';
import { CacheError, Disconnected, ExposedPassword, Unanswered, Unfenced, isReplyError } from './redis-errors.js';
import { OK, STALE, checkRead, readTransaction, scriptCalls } from './redis-fence.js';
import { Tally } from './redis-load.js';
import { Outage } from './redis-outage.js';

/**
 * @import { Member } from '../index.js'
 * @import { RedisCacheOptions } from '../redis.js'
 * @import { Entry, Reply, Request, Results } from './redis-fence.js'
 * @import { Attempt } from './redis-ring.js'
 */
/**
 * A request that ran just as the server's role changed has both results and an error.
 *
 * @typedef {{ results: Results, error?: CacheError, expiresAt?: number }} Outcome
 */

/** How long reads use the script after the transaction was of no use. */
const FALLBACK_MS = 5_000;
const UNFENCED_WARNING_MS = 5_000;

export class Server {
  #name;
  #address;
  #options;
  #tally;
  /** @type {Connection | undefined} */
  #connection;
  #closed = false;
  #outage = new Outage();
  #scriptUntil = -Infinity;
  /** Unset while the server has the node's fence. @type {{ since: number, warned: boolean } | undefined} */
  #unfenced;

  /** @param {string} nodeId @param {string} address @param {Required<RedisCacheOptions>} options */
  constructor(nodeId, address, options) {
    this.#name = `Redis of ${nodeId} at ${address}`;
    this.#address = address;
    this.#options = options;
    this.#tally = options.reportLoad ? new Tally() : undefined;
  }

  close() {
    this.#closed = true;
    this.#connection?.close();
  }

  /** @param {Attempt} attempt @param {Member} member @param {Entry[]} entries @returns {Promise<Outcome>} */
  async read(attempt, member, entries) {
    const [outcome] = await this.#unlessDead(member, 1, async () => {
      const transacted = performance.now() < this.#scriptUntil ? undefined : await this.#transact(attempt, member, entries);
      return transacted ? [transacted] : this.#evaluate(attempt, member, [{ op: 'get', entries, args: [member.up ? 0 : 1] }], false);
    });
    if (outcome.error?.cause instanceof Unfenced) this.#warnOfMisses(outcome.error);
    return outcome;
  }

  /**
   * Runs the script for each request, in one pipeline.
   *
   * @param {Attempt} attempt @param {Member} member @param {Request[]} requests @param {boolean} isWrite
   */
  run(attempt, member, requests, isWrite) {
    return this.#unlessDead(member, requests.length, () => this.#evaluate(attempt, member, requests, isWrite));
  }

  /**
   * Fails `count` requests at once if the node is marked down and its server has failed too. A node whose agent has
   * died is marked down while its server still works.
   *
   * @param {Member} member @param {number} count @param {() => Promise<Outcome[]>} send @returns {Promise<Outcome[]>}
   */
  async #unlessDead(member, count, send) {
    if (!member.up && !this.#outage.admits()) {
      const error = new Disconnected(`${this.#name}: its node is marked down, and the last connection to it failed`);
      return Array(count).fill({ results: [], error });
    }
    const began = performance.now();
    const outcomes = await send();
    this.#outage.note(outcomes.some(({ error }) => error instanceof Disconnected), began);
    return outcomes;
  }

  /**
   * Requests that found the script missing are sent again with `load`.
   *
   * @param {Attempt} attempt @param {Member} member @param {Request[]} requests @param {boolean} isWrite
   * @returns {Promise<Outcome[]>}
   */
  async #evaluate(attempt, member, requests, isWrite, load = false) {
    const { table, deadline } = attempt;
    let sent;
    try {
      const connection = this.#connect();
      const report = load ? undefined : this.#tally?.count(table, member, requests);
      sent = await connection.send(
        (identity, clockOffset) => scriptCalls(table, member, identity, requests, load, clockOffset),
        deadline,
        isWrite,
        report,
        requests.some(({ needsClock }) => needsClock),
      );
    } catch (cause) {
      return Array(requests.length).fill(this.#failure(cause));
    }
    const { replies, fault, clockOffset } = sent;
    const outcomes = replies.map((reply) =>
      isReplyError(reply, 'NOSCRIPT') && !load ? undefined : this.#outcome(attempt, reply, fault),
    );
    outcomes.forEach((outcome, at) => {
      if (requests[at].needsClock && outcome?.results[2]) outcome.expiresAt = Number(outcome.results[2].toString()) - clockOffset;
    });
    const skipped = requests.filter((_, at) => outcomes[at] === undefined);
    const repeated = skipped.length > 0 ? await this.#evaluate(attempt, member, skipped, isWrite, true) : [];
    let next = 0;
    return outcomes.map((outcome) => outcome ?? repeated[next++]);
  }

  /** Reads without the script, if it can. @param {Attempt} attempt @param {Member} member @param {Entry[]} entries */
  async #transact(attempt, member, entries) {
    let sent;
    try {
      const report = this.#tally?.count(attempt.table, member, [{ op: 'get', entries, args: [] }]);
      sent = await this.#connect().send(() => readTransaction(entries), attempt.deadline, false, report);
    } catch (cause) {
      return this.#failure(cause);
    }
    const executed = sent.replies.at(-1);
    if (executed instanceof Error && !isReplyError(executed)) return this.#failure(executed);
    const reply = checkRead(attempt.table, member, sent.identity, executed);
    if (reply) return this.#outcome(attempt, reply, sent.fault);
    this.#scriptUntil = performance.now() + FALLBACK_MS;
    return undefined;
  }

  /** @param {Attempt} attempt @param {unknown} reply @param {Error | undefined} fault @returns {Outcome} */
  #outcome({ table }, reply, fault) {
    if (reply instanceof Error) return this.#failure(reply);
    const [status, fenced, ...results] = /** @type {Reply} */ (reply);
    if (fault) return { ...this.#failure(fault), results };
    if (status !== OK && fenced === 0) return this.#failure(new Unfenced('has no fence of that node'));
    this.#unfenced = undefined;
    if (status === OK) return { results };
    const { epoch } = table.place;
    const error =
      status === STALE
        ? new CacheError('stale', `${this.#name} is at epoch ${fenced} and rejected epoch ${epoch}; check this client's watch`)
        : new CacheError('unready', `${this.#name} is not ready for epoch ${epoch}; check its agent`);
    return { results, error };
  }

  /** @param {unknown} cause @returns {Outcome} */
  #failure(cause) {
    if (isReplyError(cause, 'READONLY', 'MASTERDOWN')) cause = new Unfenced('is a replica');
    if (cause instanceof Unfenced) {
      this.#unfenced ??= { since: performance.now(), warned: false };
      this.#connection?.retire();
    }
    return { results: [], error: this.#describe(/** @type {NodeJS.ErrnoException} */ (cause)) };
  }

  /** @param {NodeJS.ErrnoException} cause */
  #describe(cause) {
    // An ioredis error is never attached: it holds the command's arguments, which can include the password.
    const text = `${this.#name}: ${cause.message || cause.code}`;
    if (cause instanceof Unanswered) return new Disconnected(`${text}; the write may still be applied`, { cause });
    if (cause instanceof Unfenced) {
      const database = this.#options.redis.db ?? 0;
      const advice = `check that its agent runs and uses this address and database ${database}, and that the server's role is master`;
      return new CacheError('unready', `${this.#name} ${cause.message}; ${advice}`, { cause });
    }
    if (cause instanceof ExposedPassword) return new CacheError('failed', text);
    if (!isReplyError(cause)) return new Disconnected(text);
    if (isReplyError(cause, 'BUSY', 'NOSCRIPT')) return new CacheError('unavailable', text);
    return new CacheError(isReplyError(cause, 'LOADING') ? 'unready' : 'failed', text);
  }

  /** Reads of an unfenced server miss without an error, which would hide a wrong address. @param {CacheError} error */
  #warnOfMisses(error) {
    const unfenced = this.#unfenced;
    if (!unfenced || unfenced.warned || performance.now() - unfenced.since <= UNFENCED_WARNING_MS) return;
    unfenced.warned = true;
    process.emitWarning(`reads have been refused for over ${UNFENCED_WARNING_MS / 1_000} s: ${error.message}`, 'AnnulusWarning');
  }

  #connect() {
    if (this.#closed) throw new Error('the connection is closed');
    if (!this.#connection || this.#connection.spent) this.#connection = new Connection(this.#address, this.#options);
    return this.#connection;
  }
}
