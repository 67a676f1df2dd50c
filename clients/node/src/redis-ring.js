/** The Redis servers of a ring's newest table, and the pacing of attempts on them. */

import { Deadline } from './deadline.js';
import { CacheError } from './redis-errors.js';
import { Server } from './redis-server.js';

/**
 * @import { Client, Member, Table } from '../index.js'
 * @import { RedisCacheOptions } from '../redis.js'
 */
/** @typedef {{ table: Table, deadline: Deadline, pauseMs: number }} Attempt */

/** The most keys in one pipeline. */
export const BATCH_KEYS = 500;
const FIRST_PAUSE_MS = 5;
const MAX_PAUSE_MS = 100;

export class Ring {
  #options;
  /** By node ID and address. @type {Map<string, Server>} */
  #servers = new Map();
  /** @type {Table | undefined} */
  #lastTable;
  #closed = false;

  /** @param {Pick<Client, 'table' | 'refresh'>} client @param {Required<RedisCacheOptions>} options */
  constructor(client, options) {
    this.client = client;
    this.missOnFailure = options.missOnFailure;
    this.#options = options;
  }

  close() {
    this.#closed = true;
    for (const server of this.#servers.values()) server.close();
    this.#servers.clear();
  }

  /** Starts a call's deadline. @returns {Attempt} */
  firstAttempt() {
    return { table: this.#table(), deadline: new Deadline(this.#options.timeoutMs), pauseMs: FIRST_PAUSE_MS };
  }

  /**
   * Waits briefly for a newer table. Throws `error` if no time is left.
   *
   * @param {Attempt} attempt @param {CacheError} error @returns {Promise<Attempt>}
   */
  async nextAttempt({ table, deadline, pauseMs }, error) {
    // Leave time for another attempt: one that is cut short would hide this error.
    const isLast = deadline.leftMs <= 2 * pauseMs;
    const refreshed = await this.client.refresh(table, isLast ? deadline.leftMs : pauseMs);
    if (deadline.leftMs === 0 || (isLast && !refreshed)) throw error;
    return { table: this.#table(), deadline, pauseMs: Math.min(2 * pauseMs, MAX_PAUSE_MS) };
  }

  /** @param {Member} member */
  server(member) {
    if (this.#closed) throw new CacheError('failed', 'the cache is closed');
    const address = this.#address(member);
    if (address === null) {
      throw new CacheError('failed', `${member.nodeId} has no service address; add it to the addresses option`);
    }
    const id = this.#id(member);
    let server = this.#servers.get(id);
    if (!server) this.#servers.set(id, (server = new Server(member.nodeId, address, this.#options)));
    return server;
  }

  /** The newest table. Closes the servers that have left it. */
  #table() {
    const table = this.client.table();
    if (table === this.#lastTable) return table;
    this.#lastTable = table;
    const ids = new Set(table.snapshot.members.map((member) => this.#id(member)));
    for (const [id, server] of this.#servers) {
      if (ids.has(id)) continue;
      server.close();
      this.#servers.delete(id);
    }
    return table;
  }

  /** @param {Member} member */
  #id(member) {
    return `${member.nodeId} ${this.#address(member)}`;
  }

  /** @param {Member} member */
  #address({ nodeId, service }) {
    const { addresses } = this.#options;
    return Object.hasOwn(addresses, nodeId) ? addresses[nodeId] : service;
  }
}

/**
 * Puts each item into every group that `groupsOf` names.
 *
 * @template T, G
 * @param {T[]} items @param {(item: T) => G[]} groupsOf
 */
export function groupBy(items, groupsOf) {
  /** @type {Map<G, T[]>} */
  const groups = new Map();
  for (const item of items) {
    for (const name of groupsOf(item)) {
      const group = groups.get(name);
      if (group) group.push(item);
      else groups.set(name, [item]);
    }
  }
  return [...groups];
}
