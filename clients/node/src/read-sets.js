/** Resolves each slot's read handles to members, reusing what an earlier epoch resolved. */

import { NONE } from './packing.js';

/**
 * @import { Member } from '../index.js'
 * @typedef {{ nodes: readonly Member[], toTry: readonly Member[] }} ReadSet
 * @typedef {{ flat: Uint16Array, rf: number }} ReadTable rf handles for each slot, padded with `NONE`.
 * @typedef {{ reads: ReadTable, byHandle: Map<number, Member>, sets: ReadSet[] }} Resolved
 */

/**
 * The read set of each slot. A slot keeps its set from `previous` if it has the same handles and members.
 *
 * @param {ReadTable} reads @param {Map<number, Member>} byHandle @param {Resolved | null} previous
 */
export function resolveReadSets({ flat, rf }, byHandle, previous) {
  const slotCount = flat.length / rf;
  const base = previous?.reads.rf === rf && previous.sets.length === slotCount ? previous : null;
  /** @type {ReadSet[]} */
  const sets = base?.sets.slice() ?? new Array(slotCount);
  // Slots with equal handles share a set. The index is not kept, because it would grow with each epoch.
  /** @type {Map<number, number>} */
  const slotByHash = new Map();
  for (const slot of base === null ? sets.keys() : outdatedSlots(flat, byHandle, base)) {
    const start = slot * rf;
    let hash = 0;
    for (let at = start; at < start + rf; at++) hash = Math.imul(hash + flat[at], 0x9e3779b1);
    const twin = slotByHash.get(hash);
    if (twin !== undefined && isSameRow(flat, start, flat, twin * rf, rf)) {
      sets[slot] = sets[twin];
    } else {
      slotByHash.set(hash, slot);
      sets[slot] = readSet(flat, start, rf, byHandle);
    }
  }
  return sets;
}

/**
 * Whether two tables have the same `rf` handles at these offsets.
 *
 * @param {Uint16Array} left @param {number} leftStart
 * @param {Uint16Array} right @param {number} rightStart @param {number} rf
 */
export function isSameRow(left, leftStart, right, rightStart, rf) {
  for (let at = 0; at < rf; at++) if (left[leftStart + at] !== right[rightStart + at]) return false;
  return true;
}

/** @param {Uint16Array} flat @param {Map<number, Member>} byHandle @param {Resolved} base */
function outdatedSlots(flat, byHandle, base) {
  const { flat: before, rf } = base.reads;
  const isAltered = new Uint8Array(NONE + 1);
  for (const member of byHandle.values()) {
    if (base.byHandle.get(member.handle) !== member) isAltered[member.handle] = 1;
  }
  /** @type {number[]} */
  const slots = [];
  for (let at = 0; at < flat.length; at++) {
    if (flat[at] === before[at] && isAltered[flat[at]] === 0) continue;
    const slot = Math.floor(at / rf);
    if (slots.at(-1) !== slot) slots.push(slot);
  }
  return slots;
}

/**
 * @param {Uint16Array} flat @param {number} start @param {number} rf @param {Map<number, Member>} byHandle
 * @returns {ReadSet}
 */
function readSet(flat, start, rf, byHandle) {
  let size = 0;
  while (size < rf && flat[start + size] !== NONE) size++;
  /** @type {Member[]} */
  const nodes = new Array(size);
  for (let at = 0; at < size; at++) nodes[at] = /** @type {Member} */ (byHandle.get(flat[start + at]));
  // Members that are down come last, but stay: only the snapshot decides which members are asked.
  const toTry = nodes.every(isUp) ? nodes : [...nodes.filter(isUp), ...nodes.filter((node) => !node.up)];
  return { nodes: Object.freeze(nodes), toTry: Object.freeze(toTry) };
}

/** @param {Member} member */
function isUp(member) {
  return member.up;
}
