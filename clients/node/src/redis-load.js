/** Counts requests by slot, for the agent's load figures. `docs/internals/redis.md` describes the report. */

import { holderOf } from './redis-fence.js';

/**
 * @import { Member, Table } from '../index.js'
 * @import { Request } from './redis-fence.js'
 */

const INTERVAL_MS = 1_000;
/** A report is due early at this many keys, which bounds its size. */
const MAX_KEYS = 500;

/** The requests to one server since the last report. */
export class Tally {
  /** From the oldest request, so that the agent drops slots that were renumbered since. */
  #header = '';
  #calls = 0;
  #fixed = 0;
  /** @type {number[]} */
  #slots = [];
  #reportedAt = -Infinity;

  /**
   * Counts requests that are about to be sent. Returns a report if one is due.
   *
   * @param {Table} table @param {Member} member @param {Request[]} requests
   */
  count(table, member, requests) {
    if (this.#calls === 0) this.#header = `${holderOf(table, member)} ${table.place.generation} ${table.place.epoch}`;
    this.#calls += requests.length;
    for (const { op, entries, args } of requests) {
      // A write to several servers stays on each of them after a handover.
      const followsOwner = op === 'get' || args[0] === 'only';
      for (const { slot } of entries) {
        if (followsOwner && table.nodesOf(slot)[0] === member) this.#slots.push(slot);
        else this.#fixed += 1;
      }
    }
    const now = performance.now();
    if (this.#fixed + this.#slots.length < MAX_KEYS && now - this.#reportedAt < INTERVAL_MS) return undefined;
    const report = [this.#header, this.#calls, this.#fixed, ...this.#slots].join(' ');
    [this.#calls, this.#fixed, this.#slots, this.#reportedAt] = [0, 0, [], now];
    return report;
  }
}
