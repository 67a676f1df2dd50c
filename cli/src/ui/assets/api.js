// Polls the routes that the last render read, and tracks the age of their data.

/** @import { Cluster, Resource, Ring } from './types.js' */

const POLL_MS = 1000;
const TIMEOUT_MS = 30_000;

/** @typedef {Resource<any> & { updated: number, pending: boolean, final: boolean, maxAge: number }} Entry */

/** @type {Map<string, Entry>} */
const entries = new Map();
/** @type {Set<string>} */
const used = new Set();
let notify = () => {};
/** When the latest render began. All parts of the page judge staleness by this one time. */
let renderedAt = Date.now();

/** @type {(ring: Ring, ...parts: string[]) => string} */
export const ringPath = (ring, ...parts) => ['rings', ring.ring, ...parts].map(encodeURIComponent).join('/');

/**
 * Returns a route's latest data. Both fields are null until the first response.
 * @template T
 * @param {string} path
 * @param {object} [options]
 * @param {number} [options.maxAge] Milliseconds after which the data is stale.
 * @param {(data: T) => boolean} [options.isCurrent] Suspends polling while it returns true.
 * @returns {Resource<T> & { updated: number }}
 */
export function read(path, { maxAge = 10_000, isCurrent } = {}) {
  used.add(path);
  let entry = entries.get(path);
  if (!entry) {
    entry = { data: null, error: null, updated: 0, pending: false, final: false, maxAge };
    entries.set(path, entry);
    refresh(path, entry);
  }
  if (entry.final) entry.updated = Date.now();
  entry.final = Boolean(entry.data && !entry.error && isCurrent?.(entry.data));
  return entry;
}

/** @type {() => Resource<Cluster> & { updated: number }} */
export const readCluster = () => read('cluster', { maxAge: 5000 });

/** Whether the cluster's data came through the leader. Otherwise it lacks all that nodes and movers report. */
export const isFromLeader = () => Boolean(readCluster().data?.freshness.linearizable);

/** @type {(path: string, entry: Entry) => Promise<void>} */
async function refresh(path, entry) {
  entry.pending = true;
  try {
    const response = await fetch(`api/${path}`, { signal: AbortSignal.timeout(TIMEOUT_MS) });
    const { data, error, age_ms: age } = await response.json();
    entry.error = error;
    // A server without a leader answers at once, from state that is already old.
    const serverAge = Number(data?.freshness?.age_ms ?? 0);
    if (data !== null) Object.assign(entry, { data, updated: Date.now() - age - serverAge });
  } catch {
    entry.error = 'Cannot reach `annulus ui`. If it was restarted, open the new URL that it printed.';
  }
  entry.pending = false;
  notify();
}

/**
 * Runs `render`, and stops polling the routes that it did not read.
 * @template T
 * @param {() => T} render
 */
export function track(render) {
  used.clear();
  renderedAt = Date.now();
  const result = render();
  for (const path of entries.keys()) {
    if (!used.has(path)) entries.delete(path);
  }
  return result;
}

/** Returns the age in milliseconds and the error of the first stale route on display, if there is one. */
export function staleness() {
  for (const { data, error, updated, maxAge } of entries.values()) {
    const age = renderedAt - updated;
    if (data && (error || age > maxAge)) return { age, error };
  }
  return null;
}

/** @param {() => void} listener Called after every response, and once per interval. */
export function startPolling(listener) {
  notify = listener;
  const poll = () => {
    if (document.hidden) return;
    for (const [path, entry] of entries) {
      if (!entry.pending && !entry.final) refresh(path, entry);
    }
    notify();
  };
  setInterval(poll, POLL_MS);
  document.addEventListener('visibilitychange', poll);
}
