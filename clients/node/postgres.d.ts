import type { ClientBase, PoolConfig, QueryConfig, QueryResult, QueryResultRow } from 'pg';

import type { Client } from './index.js';

/** An integer, a UUID in lower case with hyphens, or text. */
export type Tenant = number | bigint | string;

export interface ShardsOptions {
  /** For every shard's `pg.Pool`. With a ring, the shard's address replaces any host and port. */
  pool?: PoolConfig;
  /** Maps a node and its host:port in the ring to the host:port to connect to, such as its pooler's. */
  address?: (node: string, address: string) => string;
  /** How long the opening of a transaction is retried. It does not limit the transaction. Default 30,000. */
  openTimeoutMs?: number;
  /** The tables file's modulus, if it has `slot_function = "modulo"`. */
  modulus?: number | null;
  /** Declares that the tenant columns are text, and so allows a UUID in another spelling than PostgreSQL prints. Default false. */
  textTenants?: boolean;
  /** Lets a password go to a shard on another host although nothing chooses `ssl`, and so in plaintext. Default false. */
  insecureSecrets?: boolean;
}

export interface TransactionOptions {
  /** The default is the server's. */
  isolation?: 'read committed' | 'repeatable read' | 'serializable' | null;
  readOnly?: boolean;
}

export interface EachShardOptions extends TransactionOptions {
  /** Declares that every statement filters with `annulus.is_entered(annulus.slot(tenant_column))`. Default false. */
  filtered?: boolean;
}

/** An open transaction. Once its callback has settled, `query` fails with the code `ended`. */
export type Transaction = Pick<ClientBase, 'query'>;

/** One call of the callback of `eachShard`. */
export interface Visit {
  /** The shard's node ID, or null without a ring. */
  readonly node: string | null;
  /** The slots that the transaction has entered. Empty if the database has no guard. */
  readonly slots: readonly number[];
}

/**
 * Runs transactions on their tenants' shards, with one pool per shard.
 *
 * A call that cannot open its transaction has run no application code. It throws a `RouteError` after
 * `openTimeoutMs`, or without a ring the last attempt's error. A lasting cause is thrown at once: a
 * `ShardError`, the driver's error, or what `Client.lookup` throws.
 */
export class Shards {
  /** If `ring` is null, every tenant is in the database that `options.pool` names. Connects on first use. */
  constructor(ring: Client | null, options?: ShardsOptions);
  /**
   * Calls `work` once, and commits. If `work` throws, the transaction is rolled back. Its errors and those of
   * COMMIT are rethrown unchanged. If the connection breaks during COMMIT, the transaction may have committed.
   */
  transaction<T>(tenant: Tenant, work: (db: Transaction) => T | Promise<T>, options?: TransactionOptions): Promise<T>;
  /** Runs one statement in a transaction of its own. */
  query<Row extends QueryResultRow = any>(tenant: Tenant, sql: string | QueryConfig, params?: unknown[]): Promise<QueryResult<Row>>;
  /**
   * Calls `work` in one transaction after another until each slot has been visited once, and returns the results.
   * During a move, a shard can be visited again for other slots. After an error, the earlier visits stay committed.
   */
  eachShard<T>(work: (db: Transaction, visit: Visit) => T | Promise<T>, options?: EachShardOptions): Promise<T[]>;
  /** Fails the calls that are still opening, waits for the open transactions, and closes the pools but not the ring. */
  close(): Promise<void>;
}

/**
 * - `slot-mismatch`: the database and the client compute different slots.
 * - `no-guard`: the shard's guard is missing or too old.
 * - `not-enforced`: `eachShard` would see rows of other slots, and `filtered` is not set.
 * - `insecure-secrets`: a password would cross hosts in plaintext, and `insecureSecrets` is not set.
 * - `rolled-back`: the callback returned although a statement had failed, so nothing was committed.
 * - `ended`: a transaction was used after its end, or the callback tried to run BEGIN, COMMIT or ROLLBACK, so nothing was committed.
 * - `closed`: `close` has been called.
 */
export type ShardErrorCode = 'slot-mismatch' | 'no-guard' | 'not-enforced' | 'insecure-secrets' | 'rolled-back' | 'ended' | 'closed';

/** A failure that the adapter itself has detected. */
export class ShardError extends Error {
  readonly code: ShardErrorCode;
}
