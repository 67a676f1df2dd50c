/** A cache on the Redis servers of a ring. `docs/internals/redis.md` describes the protocol. */

import { toBytes } from './keys.js';
import { needMs, needPositiveInteger, withDefaults } from './options.js';
import { readAll } from './redis-reads.js';
import { Ring } from './redis-ring.js';
import { writeAll } from './redis-writes.js';
import { endpointIsGood } from './validation.js';

export { CacheError } from './redis-errors.js';

/**
 * @import { Client, Key } from '../index.js'
 * @import { Entries, RedisCacheOptions, Value, WriteOptions } from '../redis.js'
 * @import { Write } from './redis-writes.js'
 */

const RESERVED = 'annulus:';
const EMPTY = Buffer.alloc(0);
/** @type {Required<RedisCacheOptions>} */
const DEFAULTS = {
  timeoutMs: 5_000,
  attemptTimeoutMs: 1_000,
  redis: {},
  addresses: {},
  reportLoad: true,
  missOnFailure: false,
  insecureSecrets: false,
};
const REDIS_OPTIONS = ['username', 'password', 'db', 'tls', 'family', 'connectionName'];

export class RedisCache {
  #ring;

  /** @param {Pick<Client, 'table' | 'refresh'>} client @param {RedisCacheOptions} [options] */
  constructor(client, options = {}) {
    this.#ring = new Ring(client, checked(options));
  }

  /** @param {Key} key */
  async get(key) {
    return (await this.getMany([key]))[0];
  }

  /** @param {readonly Key[]} keys */
  async getMany(keys) {
    return readAll(this.#ring, cacheKeys(keys));
  }

  /** @param {Key} key @param {Value} value @param {WriteOptions} [options] */
  async set(key, value, options = {}) {
    await this.setMany([[key, value]], options);
  }

  /** @param {Entries} entries @param {WriteOptions} [options] */
  async setMany(entries, options = {}) {
    const ttlMs = ttlOf(options);
    await this.#write(pairsOf(entries).map(([key, value]) => ({ op: 'set', key: cacheKey(key), value: cacheValue(value), ttlMs })));
  }

  /** @param {Key} key */
  async delete(key) {
    await this.deleteMany([key]);
  }

  /** @param {readonly Key[]} keys */
  async deleteMany(keys) {
    await this.#write(cacheKeys(keys).map((key) => ({ op: 'del', key, value: EMPTY, ttlMs: 0 })));
  }

  /** @param {Key} key @param {Value} value @param {WriteOptions} [options] */
  async add(key, value, options = {}) {
    return this.#writeIf({ op: 'add', key: cacheKey(key), value: cacheValue(value), ttlMs: ttlOf(options) });
  }

  /** @param {Key} key @param {WriteOptions} [options] */
  async touch(key, options = {}) {
    return this.#writeIf({ op: 'touch', key: cacheKey(key), value: EMPTY, ttlMs: ttlOf(options) });
  }

  close() {
    this.#ring.close();
  }

  /** Keeps the last write of each key, because a retry could reorder them. @param {Write[]} writes */
  #write(writes) {
    const byKey = new Map(writes.map((write) => [write.key.toString('latin1'), write]));
    return writeAll(this.#ring, [...byKey.values()]);
  }

  /** @param {Write} write */
  async #writeIf(write) {
    await writeAll(this.#ring, [write]);
    return !write.declined;
  }
}

/** In ms, or 0 for no expiry. @param {WriteOptions} options */
function ttlOf(options) {
  const { ttlMs } = withDefaults({ ttlMs: /** @type {number | null} */ (null) }, options);
  if (ttlMs !== null) needPositiveInteger('ttlMs', ttlMs);
  return ttlMs ?? 0;
}

/** @param {Entries} entries @returns {(readonly [Key, Value])[]} */
function pairsOf(entries) {
  if (typeof entries === 'object' && entries !== null) {
    if (Symbol.iterator in entries) {
      return Array.from(entries, (pair, at) => {
        if (!Array.isArray(pair) || pair.length !== 2) throw new TypeError(`entries: item ${at} is not a [key, value] pair`);
        return pair;
      });
    }
    // Object.entries would find nothing in a promise or an async iterable, and the call would succeed.
    const prototype = Object.getPrototypeOf(entries);
    if (prototype === null || Object.getPrototypeOf(prototype) === null) return Object.entries(entries);
  }
  const found = Object.prototype.toString.call(entries).slice('[object '.length, -1);
  throw new TypeError(`entries: a Map, an iterable of pairs or a plain object, not this ${found}`);
}

/** Copies, so that the caller may reuse its buffer. @param {Value} value */
function cacheValue(value) {
  return Buffer.from(toBytes(value, 'value'));
}

/** @param {readonly Key[]} keys */
function cacheKeys(keys) {
  if (!Array.isArray(keys)) throw new TypeError(`keys: an array, not ${typeof keys}`);
  return Array.from(keys, cacheKey);
}

/** @param {Key} key */
function cacheKey(key) {
  const bytes = Buffer.from(toBytes(key));
  if (bytes.toString('latin1', 0, RESERVED.length) === RESERVED) {
    throw new RangeError(`keys that start with "${RESERVED}" are reserved`);
  }
  return bytes;
}

/** @param {RedisCacheOptions} options */
function checked(options) {
  const all = withDefaults(DEFAULTS, options);
  needMs('timeoutMs', all.timeoutMs);
  needMs('attemptTimeoutMs', all.attemptTimeoutMs);
  for (const name of /** @type {const} */ (['reportLoad', 'missOnFailure', 'insecureSecrets'])) {
    if (typeof all[name] !== 'boolean') throw new TypeError(`${name}: a boolean, not ${typeof all[name]}`);
  }
  const unsupported = Object.keys(all.redis).find((name) => !REDIS_OPTIONS.includes(name));
  if (unsupported) throw new TypeError(`redis.${unsupported} is not supported; use ${REDIS_OPTIONS.join(', ')}`);
  for (const [nodeId, address] of Object.entries(all.addresses)) {
    if (!endpointIsGood(address)) throw new TypeError(`addresses.${nodeId} is not host:port`);
  }
  return all;
}
