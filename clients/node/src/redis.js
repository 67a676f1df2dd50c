/** A cache on the Redis servers of a ring. `docs/internals/redis.md` describes the protocol. */

import { Deadline } from './deadline.js';
import { toBytes } from './keys.js';
import { COPYING } from './messages.js';
import { needMs, needPositiveInteger, withDefaults } from './options.js';
import { Connection, Unanswered } from './redis-connection.js';
import { endpointIsGood } from './snapshot.js';

/**
 * @import { Client, Key, Member, Table } from '../index.js'
 * @import { RedisCacheOptions } from '../redis.js'
 * @import { Argument } from './redis-connection.js'
 */
/**
 * @typedef {{ table: Table, deadline: Deadline }} Attempt
 * @typedef {{ key: Buffer, slot: number }} Entry
 * @typedef {Entry & { index: number, candidates: Member[], unready: boolean }} Read
 */

const OK = 0;
const STALE = 1;
const BATCH = 500;
const FIRST_PAUSE_MS = 5;
const MAX_PAUSE_MS = 100;
const RESERVED = 'annulus:';
/** @type {Required<RedisCacheOptions>} */
const DEFAULTS = { timeoutMs: 5_000, attemptTimeoutMs: 1_000, redis: {}, addresses: {} };
const REDIS_OPTIONS = ['username', 'password', 'db', 'tls', 'family', 'connectionName'];

export class CacheError extends Error {
  name = 'CacheError';

  /** @param {import('../redis.js').CacheError['kind']} kind @param {string} message */
  constructor(kind, message) {
    super(message);
    this.kind = kind;
  }
}

export class RedisCache {
  #client;
  #options;
  /** By address. @type {Map<string, Connection>} */
  #connections = new Map();
  /** @type {Table | undefined} */
  #lastTable;
  #closed = false;

  /** @param {Pick<Client, 'table' | 'refresh'>} client @param {RedisCacheOptions} [options] */
  constructor(client, options = {}) {
    this.#client = client;
    this.#options = checked(options);
  }

  /** @param {Key} key */
  async get(key) {
    return (await this.getMany([key]))[0];
  }

  /** @param {readonly Key[]} keys */
  async getMany(keys) {
    if (!Array.isArray(keys)) throw new TypeError(`keys: an array, not ${typeof keys}`);
    const encoded = Array.from(keys, cacheKey);
    /** @type {Map<number, Buffer | null>} */
    const values = new Map();
    await this.#retry((attempt) => {
      const reads = encoded.flatMap((key, index) => {
        if (values.has(index)) return [];
        const { slot, owner, toTry } = attempt.table.lookup(key);
        // Writers skip a replica that is down, but never the owner.
        return { key, slot, index, candidates: toTry.filter((member) => member.up || member === owner), unready: false };
      });
      return this.#read(attempt, reads, values);
    });
    return encoded.map((_, index) => values.get(index) ?? null);
  }

  /** @param {Key} key @param {string | Uint8Array} value @param {{ ttlMs?: number | null }} [options] */
  async set(key, value, options = {}) {
    const { ttlMs } = withDefaults({ ttlMs: /** @type {number | null} */ (null) }, options);
    if (ttlMs !== null) needPositiveInteger('ttlMs', ttlMs);
    await this.#write('set', cacheKey(key), [Buffer.from(toBytes(value, 'value')), ttlMs ?? 0]);
  }

  /** @param {Key} key */
  async delete(key) {
    await this.#write('del', cacheKey(key), []);
  }

  close() {
    this.#closed = true;
    for (const connection of this.#connections.values()) connection.close();
    this.#connections.clear();
  }

  /** Repeats `run` on the newest table while it returns an error. @param {(attempt: Attempt) => Promise<unknown>} run */
  async #retry(run) {
    const deadline = new Deadline(this.#options.timeoutMs);
    for (let pause = FIRST_PAUSE_MS; ; pause = Math.min(2 * pause, MAX_PAUSE_MS)) {
      const table = this.#table();
      const error = await run({ table, deadline });
      if (error === undefined) return;
      // Leave time for another attempt: one that is cut short would hide this error.
      const isLast = deadline.leftMs <= 2 * pause;
      const refreshed = await this.#client.refresh(table, isLast ? deadline.leftMs : pause);
      if (deadline.leftMs === 0 || (isLast && !refreshed)) throw error;
    }
  }

  /** @param {'set' | 'del'} op @param {Buffer} key @param {Argument[]} args */
  #write(op, key, args) {
    return this.#retry(async (attempt) => {
      const { slot, owner, writeSet } = attempt.table.lookup(key);
      const others = writeSet.filter((member) => member.up && member !== owner);
      /** @param {Member} member @param {string} order */
      const send = (member, order) => this.#call(attempt, member, op, [{ key, slot }], [order, ...args]);
      const first = await send(owner, others.length > 0 ? 'first' : 'only');
      if (first instanceof CacheError) return first;
      const replies = await Promise.all(others.map((member) => send(member, `${first[0]}`)));
      return replies.find((reply) => reply instanceof CacheError);
    });
  }

  /**
   * Sends each read to its next candidate and fills `values`. Returns an error if some must start over.
   *
   * @param {Attempt} attempt @param {Read[]} reads @param {Map<number, Buffer | null>} values
   * @returns {Promise<CacheError | undefined>}
   */
  async #read(attempt, reads, values) {
    const groups = byMember(reads, (read) => read.candidates.splice(0, 1));
    const outcomes = groups.map(async ([member, group]) => {
      for (let start = 0; start < group.length; start += BATCH) {
        const batch = group.slice(start, start + BATCH);
        const reply = await this.#call(attempt, member, 'get', batch, [member.up ? 0 : 1]);
        if (reply instanceof CacheError) {
          const error = await this.#failOver(attempt, batch, values, reply);
          if (error) return error;
        } else {
          batch.forEach((read, at) => values.set(read.index, reply[at]));
          this.#probe(attempt, batch.filter((_, at) => reply[at] !== null));
        }
      }
      return undefined;
    });
    return (await Promise.all(outcomes)).find(Boolean);
  }

  /**
   * Continues `#read` after a server failed. A key without further candidates misses if a server was unready.
   *
   * @param {Attempt} attempt @param {Read[]} reads @param {Map<number, Buffer | null>} values @param {CacheError} error
   */
  async #failOver(attempt, reads, values, error) {
    if (error.kind === 'stale') return error;
    for (const read of reads) read.unready ||= error.kind === 'unready';
    const exhausted = reads.filter((read) => read.candidates.length === 0);
    if (exhausted.length > 0) {
      await this.#client.refresh(attempt.table, 0);
      if (this.#client.table() !== attempt.table) return error;
      if (exhausted.some((read) => !read.unready)) throw error;
    }
    return this.#read(attempt, reads, values);
  }

  /** Lets incoming replicas measure their hit ratio, in the background. @param {Attempt} attempt @param {Entry[]} hits */
  #probe(attempt, hits) {
    const { table } = attempt;
    if (table.snapshot.transition?.step !== COPYING) return;
    const groups = byMember(hits, ({ slot }) =>
      table.writeSetOf(slot).filter((member) => member.up && !table.nodesOf(slot).includes(member)),
    );
    void Promise.allSettled(groups.map(([member, entries]) => this.#call(attempt, member, 'probe', entries, [])));
  }

  /**
   * Runs one fenced operation. Returns its results or a transient error, and throws a permanent one.
   *
   * @param {Attempt} attempt @param {Member} member @param {string} op @param {Entry[]} entries @param {Argument[]} args
   */
  async #call({ table, deadline }, member, op, entries, args) {
    const connection = this.#connect(member);
    const { generation, epoch } = table.place;
    const keys = ['annulus:fence', 'annulus:copy', ...entries.map(({ key }) => key)];
    const head = [`${op} ${table.snapshot.ring}/${member.nodeId}`, `${generation}`, `${epoch}`];
    const request = [keys.length, ...keys, ...head, ...entries.map(({ slot }) => slot), ...args];
    const server = `Redis of ${member.nodeId} at ${this.#address(member)}`;
    try {
      const [status, fenced, ...results] = await connection.run(request, deadline, op === 'set' || op === 'del');
      if (status === OK) return results;
      if (fenced === 0) {
        connection.retire();
        return new CacheError('unready', `${server} has no fence of that node; check its agent and DNS`);
      }
      return status === STALE
        ? new CacheError('stale', `${server} is at epoch ${fenced} and rejected epoch ${epoch}; check this client's watch`)
        : new CacheError('unready', `${server} is not ready for epoch ${epoch}; check its agent`);
    } catch (cause) {
      // The ioredis error is not attached: it holds the command's arguments, which can include the password.
      const { name, message } = /** @type {Error} */ (cause);
      const text = `${server}: ${message || /** @type {NodeJS.ErrnoException} */ (cause).code}`;
      if (cause instanceof Unanswered) throw new CacheError('unavailable', `${text}; the write may still be applied`);
      if (name !== 'ReplyError' || message.startsWith('BUSY ')) return new CacheError('unavailable', text);
      if (message.startsWith('LOADING ')) return new CacheError('unready', text);
      throw new CacheError('failed', text);
    }
  }

  /** The newest table. Closes the connections to servers that have left it. */
  #table() {
    const table = this.#client.table();
    if (table === this.#lastTable) return table;
    this.#lastTable = table;
    const addresses = new Set(table.snapshot.members.map((member) => this.#address(member)));
    for (const [address, connection] of this.#connections) {
      if (addresses.has(address)) continue;
      connection.close();
      this.#connections.delete(address);
    }
    return table;
  }

  /** @param {Member} member */
  #address({ nodeId, service }) {
    const { addresses } = this.#options;
    return Object.hasOwn(addresses, nodeId) ? addresses[nodeId] : service;
  }

  /** @param {Member} member */
  #connect(member) {
    if (this.#closed) throw new CacheError('failed', 'the cache is closed');
    const address = this.#address(member);
    if (address === null) {
      throw new CacheError('failed', `${member.nodeId} has no service address; add it to the addresses option`);
    }
    let connection = this.#connections.get(address);
    if (connection === undefined || connection.spent) {
      connection = new Connection(address, this.#options);
      this.#connections.set(address, connection);
    }
    return connection;
  }
}

/**
 * @template T
 * @param {T[]} items @param {(item: T) => Member[]} membersOf
 */
function byMember(items, membersOf) {
  /** @type {Map<Member, T[]>} */
  const groups = new Map();
  for (const item of items) {
    for (const member of membersOf(item)) {
      const group = groups.get(member);
      if (group) group.push(item);
      else groups.set(member, [item]);
    }
  }
  return [...groups];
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
  const unsupported = Object.keys(all.redis).find((name) => !REDIS_OPTIONS.includes(name));
  if (unsupported) throw new TypeError(`redis.${unsupported} is not supported; use ${REDIS_OPTIONS.join(', ')}`);
  for (const [nodeId, address] of Object.entries(all.addresses)) {
    if (!endpointIsGood(address)) throw new TypeError(`addresses.${nodeId} is not host:port`);
  }
  return all;
}
