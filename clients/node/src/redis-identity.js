/** What `INFO` says about the server behind one connection. A fence is valid only under the identity it names. */

import { Unfenced } from './redis-errors.js';

const CHECK_INTERVAL_MS = 100;

export class Identity {
  /** Why replies to requests under this identity must be discarded. @type {Error | undefined} */
  fault;
  #checkedAt;

  /**
   * Throws `Unfenced` for a replica.
   *
   * @param {string} server `INFO server` @param {string} replication `INFO replication` @param {number} askedAt
   */
  constructor(server, replication, askedAt) {
    this.run = field(server, 'run_id') ?? '0';
    this.replid = replidOf(replication);
    this.#checkedAt = askedAt;
  }

  /** Whether a check is due. The caller must then send one, which also covers the requests queued behind it. */
  claimCheck() {
    const now = performance.now();
    if (now - this.#checkedAt <= CHECK_INTERVAL_MS) return false;
    this.#checkedAt = now;
    return true;
  }

  /** Throws `Unfenced` if the server is a replica or has a new replication ID. @param {string} replication */
  check(replication) {
    if (replidOf(replication) !== this.replid) throw new Unfenced('has a new replication ID');
  }
}

/** @param {string} replication */
function replidOf(replication) {
  if (field(replication, 'role') !== 'master') throw new Unfenced('is a replica');
  return field(replication, 'master_replid') ?? '0';
}

/** @param {string} info @param {string} name */
function field(info, name) {
  return new RegExp(`^${name}:(\\w+)`, 'm').exec(info)?.[1];
}
