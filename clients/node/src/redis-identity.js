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
    this.promoted = promotionOf(replication);
    this.#checkedAt = askedAt;
  }

  /** Whether a check is due. The caller must then send one, which also covers the requests queued behind it. */
  claimCheck() {
    const now = performance.now();
    if (now - this.#checkedAt <= CHECK_INTERVAL_MS) return false;
    this.#checkedAt = now;
    return true;
  }

  /** Throws `Unfenced` if the server is a replica or was promoted since. @param {string} replication */
  check(replication) {
    const promoted = promotionOf(replication);
    if (!isSamePromotion(promoted, this.promoted)) throw new Unfenced('has just been promoted');
    this.promoted = promoted;
  }
}

/** Redis zeroes `master_replid2` when it frees the replication backlog. @param {string} now @param {string} before */
export function isSamePromotion(now, before) {
  return now === before || /^0+$/.test(now);
}

/** @param {string} replication */
function promotionOf(replication) {
  if (field(replication, 'role') !== 'master') throw new Unfenced('is a replica');
  return field(replication, 'master_replid2') ?? '0';
}

/** @param {string} info @param {string} name */
function field(info, name) {
  return new RegExp(`^${name}:(\\w+)`, 'm').exec(info)?.[1];
}
