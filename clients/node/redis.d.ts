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
  set(key: Key, value: string | Uint8Array, options?: { ttlMs?: number | null }): Promise<void>;
  delete(key: Key): Promise<void>;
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
