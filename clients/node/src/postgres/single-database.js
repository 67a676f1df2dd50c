/** Opens transactions in one database without a ring, for tests and development. */

import { setTimeout as sleep } from 'node:timers/promises';

import { Deadline } from '../deadline.js';
import { CallError, MovedError } from '../router.js';
import { ShardError, closedError } from './errors.js';
import { checkVisit, enterSlots, enterTenant, hasGuard } from './guard.js';
import { protectPassword } from './passwords.js';
import { Pool } from './pool.js';

/**
 * @import { ShardsOptions, Visit } from '../../postgres.js'
 * @import { Session } from './session.js'
 */

const RETRY_DELAY_MS = 100;

export class SingleDatabase {
  #pool;
  #timeoutMs;
  /** @type {Promise<void> | undefined} */
  #closing;

  /** @param {Required<ShardsOptions>} options */
  constructor({ pool, openTimeoutMs, insecureSecrets }) {
    const name = 'the database';
    this.#pool = new Pool(insecureSecrets ? pool : protectPassword(pool, name), name);
    this.#timeoutMs = openTimeoutMs;
  }

  /** @param {string} begin @param {string} tenant */
  async openTenant(begin, tenant) {
    const [session] = await this.#open(begin, async (opening) => {
      if (await hasGuard(opening)) await enterTenant(opening, tenant, null);
    });
    return session;
  }

  /** @param {string} begin @param {boolean} filtered @returns {AsyncGenerator<[Session, Visit]>} */
  async *openVisits(begin, filtered) {
    yield this.#open(begin, async (opening) => {
      if (!(await hasGuard(opening))) return { node: null, slots: [] };
      const count = await checkVisit(opening, filtered, null);
      const slots = await enterSlots(opening, [...Array(count).keys()]);
      if (slots.length < count) {
        throw new ShardError('slot-mismatch', `the database serves ${slots.length} of ${count} slots, so the adapter needs its ring`);
      }
      return { node: null, slots };
    });
  }

  close() {
    return (this.#closing ??= this.#pool.close());
  }

  /**
   * @template T
   * @param {string} begin @param {(session: Session) => Promise<T>} enter
   */
  async #open(begin, enter) {
    const deadline = new Deadline(this.#timeoutMs);
    while (!this.#closing) {
      try {
        return await this.#pool.open(begin, enter, deadline.leftMs);
      } catch (error) {
        if (!(error instanceof CallError)) throw error;
        // Without a ring, a moved slot has no other shard to try.
        if (error instanceof MovedError || deadline.leftMs < 2 * RETRY_DELAY_MS) throw error.cause;
      }
      await sleep(RETRY_DELAY_MS);
    }
    throw closedError();
  }
}
