/** Replica sets during a transition, as in `crates/ring/src/sets.rs`. */

import { SWITCHED, WRITING } from './messages.js';
import { NONE } from './packing.js';
import { lowerBound } from './search.js';
import { targetRf } from './snapshot.js';

/** @typedef {import('../index.js').Snapshot} Snapshot */

/** The replication factor of the read sets. @param {Snapshot} snapshot */
export function readRf(snapshot) {
  return snapshot.transition?.step === SWITCHED ? targetRf(snapshot) : snapshot.replication.rf;
}

/**
 * The write set of a moving slot; null if writes go to the read set alone.
 *
 * @param {Snapshot} snapshot @param {number} slot
 */
export function writeHandles(snapshot, slot) {
  const { transition, flat, replication } = snapshot;
  if (transition === null || transition.step < WRITING) return null;
  const at = lowerBound(transition.slots, slot);
  if (transition.slots[at] !== slot) return null;
  return [...new Set([...row(flat, replication.rf, slot), ...row(transition.flat, targetRf(snapshot), at)])];
}

/** @param {Uint16Array} flat @param {number} rf @param {number} at */
function row(flat, rf, at) {
  return flat.subarray(at * rf, (at + 1) * rf).filter((handle) => handle !== NONE);
}
