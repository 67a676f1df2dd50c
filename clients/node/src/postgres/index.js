/** The node-postgres adapter: runs transactions on their tenants' shards, also while the tenants move. */

import { needMs, needPositiveInteger, withDefaults } from '../options.js';
import { RingShards } from './ring-shards.js';
import { SingleDatabase } from './single-database.js';
import { moduloSlot, tenantText } from './tenant.js';

export { ShardError } from './errors.js';

/**
 * @import { QueryConfig } from 'pg'
 * @import { Client } from '../../index.js'
 * @import { EachShardOptions, ShardsOptions, Tenant, Transaction, TransactionOptions, Visit } from '../../postgres.js'
 */

/** @type {Required<ShardsOptions>} */
const DEFAULTS = {
  pool: {}, address: (_node, address) => address, openTimeoutMs: 30_000, modulus: null, textTenants: false, insecureSecrets: false,
};
/** @type {Required<TransactionOptions>} */
const TRANSACTION_DEFAULTS = { isolation: null, readOnly: false };
/** @type {Required<EachShardOptions>} */
const VISIT_DEFAULTS = { ...TRANSACTION_DEFAULTS, filtered: false };
const ISOLATION_LEVELS = ['read committed', 'repeatable read', 'serializable'];

export class Shards {
  #options;
  #target;

  /** @param {Client | null} ring @param {ShardsOptions} [options] */
  constructor(ring, options = {}) {
    if (ring !== null && typeof ring?.changes !== 'function') throw new TypeError('ring: a Client, or null for one database without a ring');
    this.#options = withDefaults(DEFAULTS, options);
    needMs('openTimeoutMs', this.#options.openTimeoutMs);
    if (this.#options.modulus !== null) needPositiveInteger('modulus', this.#options.modulus);
    this.#target = ring === null ? new SingleDatabase(this.#options) : new RingShards(ring, this.#options);
  }

  /**
   * @template T
   * @param {Tenant} tenant @param {(db: Transaction) => T | Promise<T>} work @param {TransactionOptions} [options]
   */
  async transaction(tenant, work, options = {}) {
    const begin = beginStatement(withDefaults(TRANSACTION_DEFAULTS, options));
    const { textTenants, modulus } = this.#options;
    const text = tenantText(tenant, textTenants);
    const session = await this.#target.openTenant(begin, text, modulus === null ? null : moduloSlot(text, modulus));
    return session.run(work);
  }

  /** @param {Tenant} tenant @param {string | QueryConfig} sql @param {unknown[]} [params] */
  query(tenant, sql, params) {
    return this.transaction(tenant, (db) => db.query(sql, params));
  }

  /**
   * @template T
   * @param {(db: Transaction, visit: Visit) => T | Promise<T>} work @param {EachShardOptions} [options]
   */
  async eachShard(work, options = {}) {
    const { filtered, ...mode } = withDefaults(VISIT_DEFAULTS, options);
    const results = [];
    for await (const [session, visit] of this.#target.openVisits(beginStatement(mode), filtered)) {
      results.push(await session.run((db) => work(db, visit)));
    }
    return results;
  }

  close() {
    return this.#target.close();
  }
}

/** @param {Required<TransactionOptions>} options */
function beginStatement({ isolation, readOnly }) {
  if (isolation !== null && !ISOLATION_LEVELS.includes(isolation)) {
    throw new TypeError(`isolation: one of ${ISOLATION_LEVELS.join(', ')}, not ${isolation}`);
  }
  return `BEGIN${isolation ? ` ISOLATION LEVEL ${isolation}` : ''}${readOnly ? ' READ ONLY' : ''}`;
}
