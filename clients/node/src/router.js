/** Routes requests over the caller's transport. The retry rules follow `crates/ring/src/forward.rs`. */

import { Deadline, within } from './deadline.js';
import { toBytes } from './keys.js';
import { needMs, needPositiveInteger, withDefaults } from './options.js';
import { NONE } from './packing.js';
import { endpointIsGood, nameIsGood } from './validation.js';

/** @import { CallOptions, Client, FailureKind, Key, Member, Stamp, Table, Target } from '../index.js' */

/** @type {FailureKind[]} */
const REFUSALS = ['stale', 'behind', 'sealed', 'not-owner', 'unavailable'];
/** @type {Required<CallOptions>} */
const DEFAULTS = { timeoutMs: 5_000, reach: 'owner', repeatable: false, maxTries: 8 };
const FIRST_PAUSE_MS = 10;
const MAX_PAUSE_MS = 500;
const REFRESH_WAIT_MS = 1_000;
/** What a retry needs to be answered. One that times out would turn a refusal into an unknown outcome. */
const ANSWER_MS = 100;
/** How long a member that failed is tried last. */
const AVOID_MS = 5_000;

export class CallError extends Error {
  name = 'CallError';

  /** @param {FailureKind} kind @param {{ epoch?: bigint | number, owner?: string | null, cause?: unknown }} [details] */
  constructor(kind, { epoch = 0n, owner = null, cause } = {}) {
    if (kind !== 'unknown' && !REFUSALS.includes(kind)) {
      throw new TypeError(`kind: ${REFUSALS.join(', ')} or unknown, not ${kind}`);
    }
    const summary = kind === 'unknown' ? 'outcome unknown' : kind;
    super(`${summary}${epoch ? ` (the node is at epoch ${epoch})` : ''}${cause ? `: ${cause}` : ''}`, { cause });
    this.kind = kind;
    this.epoch = BigInt(epoch);
    this.owner = owner;
  }

  /** @param {{ get(name: string): unknown }} headers */
  static fromHeaders(headers) {
    const [refused, epoch, owner] = ['refused', 'epoch', 'owner'].map((name) => `${headers.get(`annulus-${name}`) ?? ''}`);
    if (refused === '') return null;
    const kind = REFUSALS.find((known) => known === refused) ?? 'unavailable';
    return new CallError(kind, { epoch: /^\d{1,20}$/.test(epoch) ? BigInt(epoch) : 0n, owner: owner || null });
  }
}

export class MovedError extends CallError {
  name = 'MovedError';

  /** @param {{ epoch?: bigint | number, node?: string | null, address?: string | null, cause?: unknown }} details */
  constructor({ epoch, node = null, address = null, cause }) {
    super('not-owner', { epoch, cause });
    this.node = node;
    this.address = address;
  }
}

export class RouteError extends Error {
  name = 'RouteError';

  /** @param {CallError} cause @param {{ nodeId: string, epoch: bigint, tries: number, uncertain: boolean }} last */
  constructor(cause, { nodeId, epoch, tries, uncertain }) {
    const warning = uncertain ? '; the request may have been executed' : '';
    super(`attempt ${tries}, to ${nodeId} at epoch ${epoch}, failed: ${cause.message}${warning}`, { cause });
    this.kind = uncertain ? 'unknown' : cause.kind;
    this.nodeId = nodeId;
    this.epoch = epoch;
    this.tries = tries;
  }
}

export class Router {
  #client;
  #defaults;
  /** Until when each node is tried last. @type {Map<string, number>} */
  #avoided = new Map();

  /** @param {Client} client @param {CallOptions} [defaults] */
  constructor(client, defaults = {}) {
    this.#client = client;
    this.#defaults = checked(DEFAULTS, defaults);
  }

  /**
   * @template T
   * @param {Key} key @param {(target: Target) => T | Promise<T>} attempt @param {CallOptions} [options]
   * @returns {Promise<T>}
   */
  async call(key, attempt, options) {
    const { timeoutMs, reach, repeatable, maxTries } = options ? checked(this.#defaults, options) : this.#defaults;
    const bytes = Buffer.from(toBytes(key));
    const deadline = new Deadline(timeoutMs);
    const retryMs = () => Math.max(0, deadline.leftMs - Math.min(ANSWER_MS, timeoutMs / 10));
    await this.#client.waitFor(1, timeoutMs);
    /** Nodes tried since the last pause or refresh. @type {Set<string>} */
    const tried = new Set();
    /** The node that a refusal named, then the replicas to try if it fails. @type {Member[] | undefined} */
    let hinted;
    let awaitedEpoch = 0n;
    let uncertain = false;
    /** These attempts do not count, so that a request outlasts its node's restart. */
    let unserved = 0;

    for (let tries = 1; ; tries++) {
      const table = this.#client.table();
      const { owner, toTry, slot, generation, epoch } = table.lookup(bytes);
      const candidates = hinted ?? this.#candidates(reach === 'any' ? toTry : [owner], tried);
      const [member] = candidates;
      const stamp = { ring: table.snapshot.ring, generation, epoch, hops: hinted ? 2 : 1 };
      const share = Math.ceil(deadline.leftMs / (repeatable ? candidates.length : 1));
      try {
        const result = await send(attempt, { member, slot, stamp, headers: headersOf(stamp, bytes), timeoutMs: share });
        this.#avoided.delete(member.nodeId);
        return result;
      } catch (thrown) {
        const error = thrown instanceof CallError ? thrown : grpcRefusal(thrown);
        if (!error) throw thrown;
        const { nodeId } = member;
        uncertain ||= error.kind === 'unknown';
        if (['unknown', 'unavailable'].includes(error.kind)) this.#avoided.set(nodeId, performance.now() + AVOID_MS);
        const last = { nodeId, epoch, tries, uncertain };
        const destination = hinted ? undefined : destinationOf(error, table, member);
        if (destination || error.epoch > epoch) await this.#client.refresh(table);
        if ((uncertain && !repeatable) || tries - unserved >= maxTries) throw new RouteError(error, last);
        if (error.kind === 'unavailable') unserved++;

        tried.add(nodeId);
        // With a destination, waiting would delay every request of a client that cannot reach the servers.
        if (!destination && error.epoch > epoch && error.epoch > awaitedEpoch) {
          const arrived = await this.#client.refresh(table, Math.min(REFRESH_WAIT_MS, deadline.leftMs / 2));
          if (!arrived) awaitedEpoch = error.epoch;
        }
        const refreshed = this.#client.table() !== table;
        if (refreshed || hinted) {
          hinted = undefined;
        } else if (destination) {
          hinted = [destination, ...candidates.filter((other) => other !== member && other !== destination)];
        } else {
          const named = hintOf(error, table, tried);
          hinted = named && [named];
        }
        if (refreshed) {
          tried.clear();
        } else if (!hinted && (error.kind === 'sealed' || candidates.length === 1)) {
          tried.clear();
          const pause = Math.min(FIRST_PAUSE_MS * 2 ** (tries - 1), MAX_PAUSE_MS) * (1 - Math.random() / 2);
          await this.#client.refresh(table, Math.min(pause, Math.ceil(retryMs())));
        }
        if (retryMs() === 0) throw new RouteError(error, last);
      }
    }
  }

  /** The untried members, best first. @param {readonly Member[]} members @param {Set<string>} tried */
  #candidates(members, tried) {
    const now = performance.now();
    for (const [nodeId, until] of this.#avoided) if (until <= now) this.#avoided.delete(nodeId);
    const untried = members.filter(({ nodeId }) => !tried.has(nodeId));
    const rank = (/** @type {Member} */ { nodeId }) => Number(this.#avoided.has(nodeId));
    return (untried.length > 0 ? untried : members).toSorted((a, b) => rank(a) - rank(b));
  }
}

/**
 * @template T
 * @param {(target: Target) => T | Promise<T>} attempt @param {Omit<Target, 'signal'>} target
 */
function send(attempt, target) {
  const controller = new AbortController();
  return within(target.timeoutMs, attempt({ ...target, signal: controller.signal }), () => {
    const error = new CallError('unknown', { cause: 'the attempt timed out' });
    controller.abort(error);
    return error;
  });
}

/** The node's refusal in an error of grpc-js, if there is one. @param {unknown} error */
function grpcRefusal(error) {
  const metadata = /** @type {{ metadata?: { get(name: string): unknown } } | null} */ (error)?.metadata;
  const refusal = typeof metadata?.get === 'function' ? CallError.fromHeaders(metadata) : null;
  return refusal && new CallError(refusal.kind, { epoch: refusal.epoch, owner: refusal.owner, cause: error });
}

/**
 * The owner that a node with a newer epoch has named, if it is an untried member.
 *
 * @param {CallError} error @param {Table} table @param {Set<string>} tried
 */
function hintOf({ kind, epoch, owner }, { snapshot }, tried) {
  if (kind !== 'not-owner' || epoch <= snapshot.epoch) return undefined;
  return snapshot.members.find(({ nodeId }) => nodeId === owner && !tried.has(nodeId));
}

/**
 * Where to forward a request that `refused` failed with `error`, if anywhere.
 *
 * @param {CallError} error @param {Table} table @param {Member} refused @returns {Member | undefined}
 */
function destinationOf(error, { snapshot }, refused) {
  if (!(error instanceof MovedError) || error.node === refused.nodeId) return undefined;
  // A snapshot that already includes the move knows better: the destination may have left since.
  if (error.epoch !== 0n && error.epoch <= snapshot.epoch) return undefined;
  const { node, address } = error;
  const listed = snapshot.members.find(({ nodeId }) => nodeId === node);
  if (listed) return listed;
  if (!node || !address || !nameIsGood(node) || !endpointIsGood(address)) return undefined;
  return { nodeId: node, incarnation: 0n, handle: NONE, zone: '', weight: 0, endpoint: address, service: null, state: 'active', up: true };
}

/** @param {Stamp} stamp @param {Buffer} key */
function headersOf({ ring, generation, epoch, hops }, key) {
  return {
    'annulus-ring': ring,
    'annulus-generation': `${generation}`,
    'annulus-epoch': `${epoch}`,
    'annulus-hops': `${hops}`,
    'annulus-key-bin': key.toString('base64'),
  };
}

/** @param {Required<CallOptions>} defaults @param {CallOptions} options */
function checked(defaults, options) {
  const all = withDefaults(defaults, options);
  needMs('timeoutMs', all.timeoutMs);
  needPositiveInteger('maxTries', all.maxTries);
  if (all.reach !== 'owner' && all.reach !== 'any') throw new TypeError(`reach: owner or any, not ${all.reach}`);
  if (typeof all.repeatable !== 'boolean') throw new TypeError(`repeatable: a boolean, not ${typeof all.repeatable}`);
  return all;
}
