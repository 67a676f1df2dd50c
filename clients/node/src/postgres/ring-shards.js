/** Opens transactions on the shards of a ring. */

import { Router } from '../router.js';
import { closedError } from './errors.js';
import { checkVisit, enterSlots, enterTenant } from './guard.js';
import { protectPassword } from './passwords.js';
import { Interrupted, Pool, withAddress } from './pool.js';

/**
 * @import { Client, Member, Table } from '../../index.js'
 * @import { ShardsOptions, Visit } from '../../postgres.js'
 * @import { Session } from './session.js'
 */

const TIMER_MARGIN_MS = 5;
/** An attempt with less time may not reach the server. */
const SHORT_ATTEMPT_MS = 500;

export class RingShards {
  #ring;
  #options;
  #router;
  /** By node ID. `endpoint` is the ring's address. @type {Map<string, { endpoint: string, pool: Pool }>} */
  #pools = new Map();
  #isClosed = false;

  /** @param {Client} ring @param {Required<ShardsOptions>} options */
  constructor(ring, options) {
    this.#ring = ring;
    this.#options = options;
    this.#router = new Router(ring, { timeoutMs: options.openTimeoutMs, maxTries: Number.MAX_SAFE_INTEGER });
    void this.#retireOutdatedPools();
  }

  /** @param {string} begin @param {string} tenant @param {number | null} slot its slot, unless the ring's hash decides */
  async openTenant(begin, tenant, slot) {
    if (slot !== null) await this.#ring.waitFor(1, this.#options.openTimeoutMs);
    const key = slot === null ? tenant : this.#ring.slotKey(slot);
    const [session] = await this.#open(key, begin, (opening, route) => enterTenant(opening, tenant, route.slot));
    return session;
  }

  /**
   * Opens transactions until every slot has been in one. The caller ends each before it asks for the next.
   *
   * @param {string} begin @param {boolean} filtered @returns {AsyncGenerator<[Session, Visit]>}
   */
  async *openVisits(begin, filtered) {
    await this.#ring.waitFor(1, this.#options.openTimeoutMs);
    const table = this.#ring.table();
    let remaining = [...Array(table.slotCount).keys()];
    // A refusal by a later shard would leave the work half done.
    const slotByOwner = new Map(remaining.map((slot) => [table.nodesOf(slot)[0]?.nodeId, slot]));
    for (const slot of filtered ? [] : slotByOwner.values()) {
      const [session] = await this.#open(this.#ring.slotKey(slot), 'BEGIN', (opening) => checkVisit(opening, false, table.slotCount));
      await session.rollBack();
    }
    while (remaining.length > 0) {
      const [session, visit] = await this.#open(this.#ring.slotKey(remaining[0]), begin, async (opening, { node }) => {
        await checkVisit(opening, filtered, table.slotCount);
        return { node, slots: await enterSlots(opening, remaining, withFirstOwner(this.#ring.table(), remaining)) };
      });
      const visited = new Set(visit.slots);
      remaining = remaining.filter((slot) => !visited.has(slot));
      yield [session, visit];
    }
  }

  async close() {
    this.#isClosed = true;
    const pools = [...this.#pools.values()];
    this.#pools.clear();
    await Promise.all(pools.map(({ pool }) => pool.close()));
  }

  /**
   * Retries an opening on the key's shard, and returns the transaction with the result of `enter`.
   *
   * @template T
   * @param {string} key @param {string} begin
   * @param {(session: Session, route: { node: string, slot: number }) => Promise<T>} enter
   */
  #open(key, begin, enter) {
    /** @type {unknown} */
    let previous;
    return this.#router.call(key, async ({ member, slot, timeoutMs, signal }) => {
      // The router's own timer would report an unknown outcome, although an opening has no effect.
      const limitMs = timeoutMs - TIMER_MARGIN_MS;
      try {
        const opened = await this.#pool(member).open(begin, (session) => enter(session, { node: member.nodeId, slot }), limitMs);
        if (signal.aborted) opened[0].release(false);
        return opened;
      } catch (error) {
        // The deadline cuts the last attempts short, so an earlier failure says more.
        if (!(error instanceof Interrupted && previous && limitMs < SHORT_ATTEMPT_MS)) previous = error;
        throw previous;
      }
    });
  }

  /** @param {Member} member */
  #pool({ nodeId, endpoint }) {
    if (this.#isClosed) throw closedError();
    const known = this.#pools.get(nodeId);
    if (known?.endpoint === endpoint) return known.pool;
    this.#retire(nodeId);
    const address = this.#options.address(nodeId, endpoint);
    const config = withAddress(this.#options.pool, address);
    const shard = `${nodeId} at ${address}`;
    const pool = new Pool(this.#options.insecureSecrets ? config : protectPassword(config, shard), shard);
    this.#pools.set(nodeId, { endpoint, pool });
    return pool;
  }

  /** Nothing waits for the pool, because its server may be dead. @param {string} nodeId */
  #retire(nodeId) {
    void this.#pools.get(nodeId)?.pool.close();
    this.#pools.delete(nodeId);
  }

  async #retireOutdatedPools() {
    for await (const { left, altered } of this.#ring.changes()) {
      if (this.#isClosed) return;
      for (const nodeId of left) this.#retire(nodeId);
      for (const nodeId of altered) if (this.#hasNewAddress(nodeId)) this.#retire(nodeId);
    }
  }

  /** @param {string} nodeId */
  #hasNewAddress(nodeId) {
    try {
      const member = this.#ring.table().snapshot.members.find((it) => it.nodeId === nodeId);
      return member?.endpoint !== this.#pools.get(nodeId)?.endpoint;
    } catch {
      // The snapshot is stale. The next transaction that can use it compares the addresses.
      return false;
    }
  }
}

/** Those of the slots that have the same owner as the first. @param {Table} table @param {number[]} slots */
function withFirstOwner(table, slots) {
  const owners = slots.map((slot) => table.nodesOf(slot)[0]?.nodeId);
  return slots.filter((_, at) => owners[at] === owners[0]);
}
