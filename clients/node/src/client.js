/** The client: one loop that watches, one reference that lookups read. */

import { EventEmitter, once } from 'node:events';

import { Current } from './current.js';
import { Outage, parseEndpoints } from './endpoints.js';
import { Keep, read } from './keep.js';
import * as messages from './messages.js';
import { MAX_MS, needMs, withDefaults } from './options.js';
import { Refresh } from './refresh.js';
import { Refused } from './refused.js';
import { Revocations } from './revocations.js';
import { Servers } from './servers.js';
import { SlotKeys } from './slot-keys.js';
import { endpointIsGood, nameIsGood } from './validation.js';
import { HANDSHAKE_MS, Peer, openChannel, secureContext } from './tls.js';
import { Malformed } from './wire.js';

/**
 * @typedef {import('../index.js').ClientOptions} ClientOptions
 * @typedef {import('../index.js').Change} Change
 * @typedef {import('../index.js').Status} Status
 */

const BYE = new Map([
  [1, 'it is shutting down'],
  [2, 'it has lost its leader'],
  [3, 'the ring is not known there'],
  [4, 'it has not reached our epoch yet'],
]);
const BEHIND = 2;
const FOLLOWED_HINTS = 16;
/**
 * Two of five servers may be cut off while the others have a leader. Whoever met more in a row has met a
 * control plane that elects, and must not run from server to server meanwhile.
 */
const MOST_WITHOUT_LEADER = 2;

/**
 * What a server said at the end of a stream: endpoints to try instead, when it wants this reader back, at
 * itself or another, and whether it has lost its leader.
 *
 * @typedef {{ hints: string[], retryAfterMs: number, behind: boolean }} Farewell
 */
/** @type {Farewell} */
const NONE = { hints: [], retryAfterMs: 0, behind: false };
/** The client left the stream to look for a newer snapshot. @type {Farewell} */
const REFRESHING = { ...NONE };

const WATCH = '/annulus.v1.Watch/Watch';
const REPORT_APPLIED = '/annulus.v1.Watch/ReportApplied';
const CHANNEL = {
  'grpc.max_receive_message_length': messages.MAX_MESSAGE_BYTES,
  'grpc.keepalive_time_ms': 10_000,
  'grpc.keepalive_timeout_ms': 5_000,
  // Pauses are ours, and servers of the control plane are near.
  'grpc.use_local_subchannel_pool': 1,
  'grpc.enable_http_proxy': 0,
  'grpc.service_config_disable_resolution': 1,
};
/** Bytes travel as they are: our own decoder reads them. */
const asIs = (bytes) => bytes;

/** Nothing is held yet: no server answered so far, and there is no file. */
export class NoSnapshot extends Error {
  constructor(message) {
    super(message);
    this.name = 'NoSnapshot';
  }
}

/** What is held is older than the caller allows. */
export class Stale extends Error {
  constructor(message) {
    super(message);
    this.name = 'Stale';
  }
}

const DEFAULTS = {
  directory: null,
  file: null,
  clusterId: null,
  name: 'annulus-node',
  refuseAfterMs: null,
  silenceMs: 15_000,
  connectTimeoutMs: 2_000,
  backoffMs: [100, 5_000],
  tls: null,
};

/** Routes keys of one ring. */
export class Client {
  #endpoints;
  #ring;
  #options;
  #current;
  #keep;
  #outage;
  #revoked;
  #servers;
  #slotKeys = new SlotKeys();
  #refresh = new Refresh();
  #news = new EventEmitter().setMaxListeners(0);
  #closing = new AbortController();
  #watching = Promise.resolve();

  #source = 'none';
  #endpoint = null;
  #lastError = null;
  /** When it was last said that this is the newest, on the monotonic clock. @type {number | null} */
  #confirmed = null;
  #accepted = 0;
  #refused = {};
  #fork = false;
  /** Set by a delta that was refused: the next stream asks for the full snapshot. */
  #withoutBase = false;
  /** For how long the server of the stream had not heard of a leader, by its last word. @type {number | null} */
  #behindMs = null;
  /** When a snapshot came whose age the server has not said yet: new, until it does. @type {number | null} */
  #assumed = null;
  /** Every known server sent this reader away for want of a leader: the next is to keep it. */
  #patient = false;
  /** What the server of the stream was told, and took. @type {import('./table.js').Table | null} */
  #told = null;

  /** @param {string | readonly string[]} endpoints @param {string} ring @param {ClientOptions} [options] */
  constructor(endpoints, ring, options = {}) {
    this.#endpoints = parseEndpoints(endpoints);
    this.#options = checked(this.#endpoints, ring, options);
    this.#outage = new Outage(ring, this.#endpoints);
    this.#servers = new Servers(this.#endpoints);
    this.#ring = ring;
    const { clusterId, directory, file } = this.#options;
    this.#current = new Current(ring, clusterId);
    this.#keep = directory === null ? null : new Keep(directory, ring);
    if (file !== null) this.#offerFile(file, 'file');
    if (this.#keep !== null) this.#startFromDisk(this.#keep);
    this.#revoked = new Revocations(this.#options.tls === null ? null : directory);
    this.#revoked.learn(this.#current.table?.snapshot.clusterId ?? clusterId ?? '');
    if (this.#endpoints.length) this.#watching = this.#watch();
  }

  /** Ends the watch and every `changes`; lookups go on. */
  async close() {
    this.#closing.abort();
    this.#news.emit('news');
    await this.#watching;
  }

  /** What is held, for many lookups at one epoch; throws `NoSnapshot` or `Stale`. */
  table() {
    const { table } = this.#current;
    if (table === null) throw new NoSnapshot(`ring ${this.#ring}: ${this.#lastError ?? 'no answer yet'}`);
    const { refuseAfterMs } = this.#options;
    if (refuseAfterMs !== null) {
      const age = this.#age();
      if (age !== null && age > refuseAfterMs) {
        const known = `epoch ${table.place.epoch} was confirmed ${Math.round(age)} ms ago`;
        throw new Stale(`${known}, ${refuseAfterMs} ms are allowed`);
      }
    }
    return table;
  }

  /** Where `key` lives: asks nobody, waits for nothing. @param {string | Uint8Array} key */
  lookup(key) {
    return this.table().lookup(key);
  }

  /** A key that hashes to `slot`, found once and cached. @param {number} slot */
  slotKey(slot) {
    return this.#slotKeys.find(this.table().snapshot, slot);
  }

  /** @returns {Status} */
  status() {
    return {
      ring: this.#ring,
      place: this.#current.table?.place ?? null,
      source: this.#source,
      ageMs: this.#age(),
      endpoint: this.#endpoint,
      lastError: this.#lastError,
      accepted: this.#accepted,
      refused: { ...this.#refused },
      fork: this.#fork,
    };
  }

  /**
   * Waits until this epoch or a newer one is held; whether it is, when that or the time came, or the end.
   *
   * @param {number | bigint} [epoch] @param {number} [timeoutMs] without it as long as it takes
   */
  async waitFor(epoch = 1, timeoutMs) {
    if (timeoutMs !== undefined) needMs('timeoutMs', timeoutMs);
    const over = new AbortController();
    const timer = timeoutMs === undefined ? undefined : setTimeout(() => over.abort(), timeoutMs);
    try {
      while (!this.#closing.signal.aborted && !this.#has(epoch)) {
        await once(this.#news, 'news', { signal: over.signal });
      }
    } catch (error) {
      if (!over.signal.aborted) throw error;
    } finally {
      clearTimeout(timer);
    }
    return this.#has(epoch);
  }

  /**
   * Reports that `table` may be outdated, and waits for a newer one. Returns whether one is held.
   *
   * @param {import('./table.js').Table} table @param {number} [timeoutMs]
   */
  async refresh(table, timeoutMs = 0) {
    if (timeoutMs !== 0) needMs('timeoutMs', timeoutMs);
    if (this.#current.table !== table) return true;
    this.#refresh.isPending = true;
    if (this.#servers.groups().flat().length > 1) this.#refresh.request();
    if (timeoutMs > 0) await this.#refresh.wait(timeoutMs);
    return this.#current.table !== table;
  }

  /**
   * What changes from now on, until the client is closed. A slow reader gets several epochs as one change,
   * so nothing is queued.
   *
   * @returns {AsyncGenerator<Change, void, void>}
   */
  changes() {
    // Taken here and not in the generator, which begins only when it is first asked.
    return this.#changesSince(this.#current.table);
  }

  async *#changesSince(before) {
    for (;;) {
      while (this.#current.table === before) {
        if (this.#closing.signal.aborted) return;
        await once(this.#news, 'news');
      }
      const after = this.#current.table;
      yield difference(before, after);
      before = after;
    }
  }

  #has(epoch) {
    const { table } = this.#current;
    return table !== null && table.place.epoch >= epoch;
  }

  #age() {
    if (this.#confirmed === null && this.#assumed === null) return null;
    return Math.max(0, performance.now() - Math.max(this.#confirmed ?? -Infinity, this.#assumed ?? -Infinity));
  }

  // -- what is offered ----------------------------------------------------------------------------

  /** Something newer is held; `confirmed`: when it was known to be the newest, null where nobody has said. */
  #took(source, confirmed) {
    this.#source = source;
    if (confirmed === null) this.#assumed = performance.now();
    else this.#confirm(confirmed);
    this.#accepted += 1;
    this.#refresh.satisfy();
    this.#news.emit('news');
  }

  /** What is held was the newest at `moment`. What was known of a later one stays known. */
  #confirm(moment) {
    this.#confirmed = Math.max(this.#confirmed ?? -Infinity, moment);
  }

  #offerFile(path, source) {
    const { message, writtenMs } = read(path);
    this.#current.offer(message);
    this.#took(source, performance.now() - Math.max(0, Date.now() - writtenMs));
  }

  #startFromDisk(keep) {
    for (const path of keep.paths) {
      try {
        this.#offerFile(path, 'disk');
        return;
      } catch (error) {
        if (error.code === 'ENOENT') continue;
        // A good one: what `file` named is as new.
        if (error instanceof Refused && error.why === 'not_newer') return;
        this.#note(error, path);
        if (!(error instanceof Refused)) continue;
        // Intact, but written by a newer version.
        if (['format', 'unknown_hash', 'unknown_layout', 'unknown_state'].includes(error.why)) continue;
        try {
          keep.putAside(path);
        } catch (failed) {
          this.#note(failed, path);
        }
      }
    }
  }

  #note(error, where) {
    this.#lastError = `${where}: ${error.message}`;
    if (error instanceof Refused) {
      this.#refused[error.why] = (this.#refused[error.why] ?? 0) + 1;
      this.#fork ||= error.why === 'fork';
    }
  }

  // -- the watch ----------------------------------------------------------------------------------

  async #watch() {
    const { signal } = this.#closing;
    const [base, cap] = this.#options.backoffMs;
    const order = () => this.#servers.groups().flatMap(shuffled);
    let ceiling = base, queue = [], hints = [], sentAway = 0;
    while (!signal.aborted) {
      if (queue.length === 0) queue = order();
      const servers = this.#servers.version;
      const byHint = hints.length > 0;
      const endpoint = byHint ? hints.shift() : queue.shift();
      const accepted = this.#accepted, begun = performance.now();
      let given = NONE;
      try {
        given = await this.#follow(endpoint);
      } catch (error) {
        // Whatever it is: the loop that watches must outlive any surprise.
        this.#note(error, endpoint);
        if (!signal.aborted) this.#outage.fail(endpoint, error);
      }
      this.#endpoint = null;
      // Hints of a hinted server are not followed: two could name each other for ever.
      // Everybody is told the same, and must not go to the same place.
      if (!byHint) hints = shuffled(given.hints);
      if (this.#servers.version !== servers) queue = order().filter((other) => other !== endpoint);
      if (this.#accepted !== accepted) {
        ceiling = base;
        queue = [];
      }
      if (given === REFRESHING) {
        ceiling = base;
        if (queue.length === 0) queue = order().filter((other) => other !== endpoint);
      }
      // A server that kept us for long without being asked to had a leader.
      const lived = performance.now() - begun >= cap;
      if (lived && !(this.#patient && given.behind)) {
        sentAway = 0;
        this.#patient = false;
      }
      if (given.behind) {
        sentAway += 1;
        const known = Math.max(this.#endpoints.length, given.hints.length + 1);
        this.#patient = sentAway >= Math.min(known, MOST_WITHOUT_LEADER + 1);
      }
      // Full jitter, so that a crowd that lost one server does not come back together.
      const pause = Math.max(Math.random() * ceiling, Math.min(given.retryAfterMs, cap));
      // It rejects when the client is closed meanwhile, which the head of the loop sees.
      await this.#refresh.backOff(pause, given.retryAfterMs, signal).catch(() => {});
      ceiling = Math.min(ceiling * 2, cap);
    }
  }

  /** One stream to its end; answers what the server said of where to go now. @returns {Promise<Farewell>} */
  async #follow(endpoint) {
    if (this.#closing.signal.aborted) return NONE;
    // Nobody contradicted.
    if (this.#assumed !== null) this.#confirm(this.#assumed);
    this.#behindMs = this.#assumed = this.#told = null;
    const have = this.#withoutBase ? null : this.#current.place;
    const asked = { ring: this.#ring, have, watcher: this.#options.name, patient: this.#patient };
    const clusterId = Buffer.from(this.#current.table?.snapshot.clusterId ?? '', 'hex');
    const request = messages.WATCH_REQUEST.encode({ ...asked, clusterId, listServers: true });
    const { tls, connectTimeoutMs } = this.#options;
    const peer = new Peer(this.#revoked);
    const channel = openChannel(endpoint, CHANNEL, tls, peer);
    const call = channel.makeServerStreamRequest(WATCH, asIs, asIs, request);
    // The loop below throws what ends the stream. What comes after the loop was left is nobody's.
    call.on('error', () => {});
    const cancel = () => call.cancel();
    this.#closing.signal.addEventListener('abort', cancel);
    const patience = new Patience(Math.min(connectTimeoutMs + (tls ? HANDSHAKE_MS : 0), MAX_MS), cancel);
    let refreshing = false;
    call.once('metadata', () => {
      this.#refresh.leaveStream = () => {
        refreshing = true;
        cancel();
      };
      this.#endpoint = endpoint;
      patience.extend(this.#options.silenceMs);
      this.#report(channel, endpoint);
    });
    try {
      for await (const bytes of call) {
        patience.extend(this.#options.silenceMs);
        const farewell = await this.#take(bytes, channel, endpoint);
        await this.#revoked.save();
        const refusal = peer.refusal();
        if (refusal) throw refusal;
        if (farewell !== null) return farewell;
      }
      throw new Error('ended the stream');
    } catch (error) {
      if (refreshing) return REFRESHING;
      if (patience.over) throw new Error('was silent for too long', { cause: error });
      throw error;
    } finally {
      this.#refresh.leaveStream = null;
      patience.stop();
      this.#closing.signal.removeEventListener('abort', cancel);
      call.cancel();
      channel.close();
    }
  }

  /** One event; throws `Refused`; answers it if it was a farewell. @returns {Promise<Farewell | null>} */
  async #take(bytes, channel, endpoint) {
    const event = decoded(messages.WATCH_EVENT, bytes);
    if (event.servers !== null) {
      this.#current.checkServer(event.servers);
      this.#revoked.learn(Buffer.from(event.servers.clusterId).toString('hex'), event.servers.revocations);
      this.#servers.learn(event.servers);
      this.#outage.track(this.#servers.groups().flat());
      return null;
    }
    if (this.#isTaken(event, endpoint)) {
      this.#report(channel, endpoint);
      const stored = this.#keep?.store(this.#current.table.message, this.#age() ?? 0);
      await stored?.catch((error) => this.#note(error, 'cannot keep the snapshot'));
    }
    const { progress, bye } = event;
    if (progress !== null) {
      this.#behindMs = Number(progress.behindMs);
      const place = this.#current.table?.place;
      const isHeld = place?.generation === progress.generation && place.epoch === progress.epoch;
      if (isHeld || this.#assumed !== null) {
        this.#confirm(performance.now() - this.#behindMs);
        this.#assumed = null;
      }
      // On a quiet ring no other epoch brings the word of this one.
      if (this.#told !== this.#current.table) this.#report(channel, endpoint);
    }
    if (bye === null) {
      this.#outage.clear();
      return null;
    }
    const closed = new Error(`closed the watch: ${BYE.get(bye.reason) ?? 'no reason given'}`);
    this.#note(closed, endpoint);
    this.#outage.fail(endpoint, closed);
    const hints = bye.tryEndpoints.slice(0, FOLLOWED_HINTS).filter(endpointIsGood);
    return { hints, retryAfterMs: bye.retryAfterMs, behind: bye.reason === BEHIND };
  }

  /** Whether an event brought a snapshot, and that is held now; throws `Refused`. */
  #isTaken(event, endpoint) {
    try {
      if (event.delta !== null) {
        // Whatever is wrong with it, the next stream asks for the full snapshot.
        this.#withoutBase = true;
        this.#current.offerDelta(event.delta);
      } else if (event.full !== null) {
        this.#current.offer(event.full);
      } else {
        return false;
      }
    } catch (error) {
      if (!(error instanceof Refused) || error.why !== 'not_newer') throw error;
      // Asked for whole, a server that has nothing newer says what is held.
      this.#note(error, endpoint);
      this.#withoutBase = false;
      return false;
    }
    this.#withoutBase = false;
    // Who has not heard of a leader for an hour sends what is as old.
    this.#took(endpoint, this.#behindMs === null ? null : performance.now() - this.#behindMs);
    return true;
  }

  /** Tells the server what is applied: for adoption, and so that it can notice a fork. */
  #report(channel, endpoint) {
    const { place: applied, table } = this.#current;
    if (applied === null) return;
    const ageMs = BigInt(Math.round(this.#age() ?? 0));
    const request = { ring: this.#ring, watcher: this.#options.name, applied, ageMs };
    const bytes = messages.REPORT_APPLIED_REQUEST.encode(request);
    const deadline = Date.now() + this.#options.connectTimeoutMs;
    channel.makeUnaryRequest(REPORT_APPLIED, asIs, asIs, bytes, { deadline }, (error, answer) => {
      // What was lost is said again after the server's next sign of life.
      if (error !== null) return;
      if (endpoint === this.#endpoint) this.#told = table;
      try {
        if (decoded(messages.REPORT_APPLIED_RESPONSE, answer).fork) {
          throw new Refused('fork', 'the server has a different checksum for this epoch');
        }
      } catch (refused) {
        this.#note(refused, endpoint);
      }
    });
  }
}

/** The message in received bytes; throws `Refused`. */
function decoded(shape, bytes) {
  try {
    return shape.decode(bytes);
  } catch (error) {
    if (error instanceof Malformed) throw new Refused('malformed', error.message);
    throw error;
  }
}

/** Calls `cancel` once nothing was heard for too long. */
class Patience {
  over = false;
  #cancel;
  #timer;

  constructor(ms, cancel) {
    this.#cancel = cancel;
    this.extend(ms);
  }

  extend(ms) {
    clearTimeout(this.#timer);
    this.#timer = setTimeout(() => {
      this.over = true;
      this.#cancel();
    }, ms);
  }

  stop() {
    clearTimeout(this.#timer);
  }
}

/**
 * What changed from a table, or from none, to another. O(members + slots).
 *
 * @param {import('./table.js').Table | null} before @param {import('./table.js').Table} after
 * @returns {Change}
 */
export function difference(before, after) {
  const byId = (table) => new Map((table?.snapshot.members ?? []).map((member) => [member.nodeId, member]));
  const old = byId(before), now = byId(after);
  const count = Math.max(before?.slotCount ?? 0, after.slotCount);
  // Of the finer table, where the two are cut differently.
  const names = (table, slot) =>
    table === null ? null : table.nodesOf(Math.floor((slot * table.slotCount) / count)).map((node) => node.nodeId);
  const continuous =
    before !== null &&
    after.place.epoch <= before.place.epoch + 1n &&
    ['generation', 'hash', 'hashTags', 'seed'].every((name) => before.snapshot[name] === after.snapshot[name]);
  const moved = [];
  for (let slot = 0; slot < count; slot++) {
    if (!continuous) {
      moved.push(slot);
      continue;
    }
    if (before?.slotCount === after.slotCount && before.nodesOf(slot) === after.nodesOf(slot)) continue;
    const were = names(before, slot), are = names(after, slot);
    if (were?.length !== are.length || were.some((name, at) => name !== are[at])) moved.push(slot);
  }
  const differs = (one, other) => Object.keys(one).some((key) => one[key] !== other[key]);
  return Object.freeze({
    before: before?.place ?? null,
    after: after.place,
    joined: [...now.keys()].filter((id) => !old.has(id)),
    left: [...old.keys()].filter((id) => !now.has(id)),
    altered: [...now.keys()].filter((id) => old.has(id) && differs(now.get(id), old.get(id))),
    moved,
  });
}

/** The endpoints in random order (Durstenfeld: Algorithm 235, 1964). */
function shuffled(endpoints) {
  const order = [...endpoints];
  for (let at = order.length - 1; at > 0; at--) {
    const other = Math.floor(Math.random() * (at + 1));
    [order[at], order[other]] = [order[other], order[at]];
  }
  return order;
}

// -- what a caller may say --------------------------------------------------------------------------

function needText(name, value) {
  if (value !== null && typeof value !== 'string') throw new TypeError(`${name}: a string, not ${typeof value}`);
}

/** The options with their defaults; throws `TypeError` or `RangeError` that names what makes no sense. */
function checked(endpoints, ring, options) {
  if (!nameIsGood(ring)) throw new TypeError(`${JSON.stringify(ring)} is not a valid ring name`);
  const all = withDefaults(DEFAULTS, options);
  for (const name of ['directory', 'file', 'clusterId', 'name']) needText(name, all[name]);
  if (endpoints.length === 0 && all.file === null) throw new TypeError('neither an endpoint nor a file');
  if (all.clusterId !== null && !/^[0-9a-f]{32}$/.test(all.clusterId)) {
    throw new TypeError('clusterId: 32 hexadecimal digits, as `annulus cluster status` shows them');
  }
  if (Buffer.byteLength(all.name ?? '') > 128 || /\p{C}/u.test(all.name ?? '')) {
    throw new TypeError('name: at most 128 printable bytes');
  }
  needMs('silenceMs', all.silenceMs);
  needMs('connectTimeoutMs', all.connectTimeoutMs);
  if (all.refuseAfterMs !== null) needMs('refuseAfterMs', all.refuseAfterMs);
  const [base, cap, ...more] = Array.isArray(all.backoffMs) ? all.backoffMs : [];
  needMs('backoffMs, its base', base);
  needMs('backoffMs, its cap', cap);
  if (cap < base || more.length) throw new RangeError('backoffMs: base and cap, the cap not below the base');
  if (all.tls !== null) secureContext(all.tls);
  return all;
}
