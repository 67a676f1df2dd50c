import type { RedisOptions } from 'ioredis';

import type { Client, Key } from './index.js';

export interface RedisCacheOptions {
  /** Deadline of a call, including retries. Default 5,000. */
  timeoutMs?: number;
  /** Longest wait for one server's connection, or its reply to a read. Default 1,000. */
  attemptTimeoutMs?: number;
  /** For every server. Other ioredis options are rejected, because prefixes and replays would defeat the fence. */
  redis?: Pick<RedisOptions, 'username' | 'password' | 'db' | 'tls' | 'family' | 'connectionName'>;
  /** host:port by node ID, overriding the published service addresses. */
  addresses?: Readonly<Record<string, string>>;
  /** Tells the agents which slots are in use, for hot-slot warnings and the balancer. Default true. */
  reportLoad?: boolean;
  /** Reads miss whenever no replica can be reached, and not only once the owner is marked down. Default false. */
  missOnFailure?: boolean;
  /** Lets `redis.password` go to another host in plaintext, or over TLS that does not verify the server. Default false. */
  insecureSecrets?: boolean;
}

/** Strings are encoded as UTF-8. */
export type Value = string | Uint8Array;

/** A `Map`, another iterable of pairs, or a plain object. */
export type Entries = Iterable<readonly [Key, Value]> | Readonly<Record<string, Value>>;

export interface WriteOptions {
  /** A positive integer. Without it, the entry does not expire. */
  ttlMs?: number | null;
}

/**
 * A cache on the Redis servers of a ring. Calls throw `CacheError`, or what `Client.lookup` throws.
 * A write that throws may have been applied, or may still be.
 */
export class RedisCache {
  constructor(client: Pick<Client, 'table' | 'refresh'>, options?: RedisCacheOptions);
  /** Returns null on a miss. */
  get(key: Key): Promise<Buffer | null>;
  /** Returns values in the order of `keys`. Servers are asked in parallel, for 500 keys at a time. */
  getMany(keys: readonly Key[]): Promise<(Buffer | null)[]>;
  set(key: Key, value: Value, options?: WriteOptions): Promise<void>;
  /**
   * Not atomic: if one server fails, the other servers' keys are written before the call throws.
   * The last value of a repeated key wins. `timeoutMs` covers the whole batch.
   */
  setMany(entries: Entries, options?: WriteOptions): Promise<void>;
  delete(key: Key): Promise<void>;
  /** Fails as `setMany` does. */
  deleteMany(keys: readonly Key[]): Promise<void>;
  /** Sets the key if it is absent, and returns whether it did. Not a lock: a cache can lose an entry at any time. */
  add(key: Key, value: Value, options?: WriteOptions): Promise<boolean>;
  /** Replaces the key's expiry, or removes it without `ttlMs`. Returns false if the key is absent. */
  touch(key: Key, options?: WriteOptions): Promise<boolean>;
  /** Closes the Redis connections, but not the client. */
  close(): void;
}

export class CacheError extends Error {
  /**
   * `stale`: the server needs a newer snapshot. `unready`: it does not serve the slot yet.
   * `unavailable`: it did not answer. `failed`: an error that is not retried, such as OOM or NOPERM.
   */
  readonly kind: 'stale' | 'unready' | 'unavailable' | 'failed';
}
