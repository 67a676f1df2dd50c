/** A model of a ring, and the snapshots and deltas that a server would publish for it. */

import * as messages from '../src/messages.js';
import { NONE, pack } from '../src/packing.js';
import { checksum } from '../src/snapshot.js';

const { SLOTS_PER_SECTION } = messages;

/**
 * @typedef {{ nodeId: string, handle: number, state: number, availability: number, service?: string }} Entry
 * @typedef {{ step: number, rf: number | null, target: Map<number, number[]>, miscount?: number }} Move
 * @typedef {{ hash: string, slotBits: number, rf: number, members: Entry[], sets: number[][], move: Move | null }} Ring
 * @typedef {{ ring: Ring, epoch: bigint, message: messages.SnapshotBytes }} Published
 * @typedef {(bound: number) => number} Random
 */

/** Integers below a bound, from a linear congruential generator. @param {number} seed @returns {Random} */
export function seeded(seed) {
  return (bound) => {
    seed = (Math.imul(seed, 1_664_525) + 1_013_904_223) >>> 0;
    return Math.floor((seed / 2 ** 32) * bound);
  };
}

/** @param {number} handle @returns {Entry} */
export const memberOf = (handle, nodeId = `n${handle}`) => ({ nodeId, handle, state: 4, availability: messages.UP });

/** @param {Random} random @param {Entry[]} members @param {number} size */
export function randomSet(random, members, size) {
  const handles = new Set();
  while (handles.size < Math.min(size, members.length)) handles.add(members[random(members.length)].handle);
  return [...handles];
}

/**
 * Three random replicas for each slot, so most replica sets of a large cluster are distinct.
 *
 * @param {Random} random @param {number} memberCount @param {number} slotBits @returns {Ring}
 */
export function randomRing(random, memberCount, slotBits, hash = 'xxh3-64') {
  const members = Array.from({ length: memberCount }, (_, handle) => memberOf(handle));
  const sets = Array.from({ length: 2 ** slotBits }, () => randomSet(random, members, 3));
  return { hash, slotBits, rf: 3, members, sets, move: null };
}

/** @param {number[][]} sets @param {number} rf */
function packed(sets, rf) {
  const flat = new Uint16Array(sets.length * rf).fill(NONE);
  sets.forEach((set, row) => set.forEach((handle, at) => (flat[row * rf + at] = handle)));
  return pack(flat);
}

/** @param {Entry} member */
const memberSection = (member) =>
  messages.MEMBER_SECTION.encode({ incarnation: 1n, zone: 'z', weight: 100, endpoint: 'h:1', ...member });

/** @param {Entry[]} members */
const byNodeId = (members) => members.toSorted((left, right) => (left.nodeId < right.nodeId ? -1 : 1));

/** @param {Map<number, number[]>} sets */
const sortedSlots = (sets) => [...sets.keys()].sort((left, right) => left - right);

/** @param {Ring} ring @param {Published | null} previous @returns {Published} */
export function publish(ring, previous = null) {
  const { hash, slotBits, rf, members, sets, move } = ring;
  const epoch = (previous?.epoch ?? 0n) + 1n;
  const transition = move && {
    id: 1n,
    step: move.step,
    changedSlots: move.target.size + (move.miscount ?? 0),
    replication: move.rf === null ? null : { rf: move.rf, w: 1, r: 1 },
  };
  const header = messages.SNAPSHOT_HEADER.encode({
    format: 1, clusterId: Buffer.alloc(16), ring: 'orders', generation: 1n, epoch,
    previousChecksum: previous?.message.checksum ?? Buffer.alloc(32), hash, seed: 42n, rf, w: 1, r: 1,
    layout: messages.LAYOUT_SLOTS, slotBits, memberCount: members.length, transition,
  });
  const sections = [header, ...byNodeId(members).map(memberSection)];
  for (let first = 0; first < sets.length; first += SLOTS_PER_SECTION) {
    const chunk = sets.slice(first, first + SLOTS_PER_SECTION);
    sections.push(messages.SLOT_SECTION.encode({ first, count: chunk.length, ...packed(chunk, rf) }));
  }
  const moving = move === null ? [] : sortedSlots(move.target);
  for (let first = 0; first < moving.length; first += SLOTS_PER_SECTION) {
    const slots = moving.slice(first, first + SLOTS_PER_SECTION);
    const chunk = slots.map((slot) => move.target.get(slot));
    sections.push(messages.TARGET_SECTION.encode({ slots, ...packed(chunk, move.rf ?? rf) }));
  }
  return { ring, epoch, message: { format: 1, checksum: checksum(1, sections), sections } };
}

/** @param {Map<number, number[]>} sets @param {number} rf */
function pairs(sets, rf) {
  const slots = sortedSlots(sets);
  const gaps = slots.map((slot, at) => slot - (slots[at - 1] ?? 0));
  return { gaps, ...packed(slots.map((slot) => sets.get(slot)), rf) };
}

/**
 * The bytes of a delta, or null if the slot count or rf changes. The model replaces the members, sets and
 * targets that it changes, so they are compared by identity.
 *
 * @param {Published} before @param {Published} after
 */
export function deltaOf(before, after) {
  const old = before.ring, { slotBits, rf, members, sets, move } = after.ring;
  if (slotBits !== old.slotBits || rf !== old.rf) return null;
  const settled = old.move !== null && move === null && (old.move.rf ?? rf) === rf;
  const changed = new Map();
  sets.forEach((set, slot) => {
    if (set !== ((settled && old.move.target.get(slot)) || old.sets[slot])) changed.set(slot, set);
  });
  const kept = new Set(old.members), nodeIds = new Set(members.map(({ nodeId }) => nodeId));
  return messages.DELTA.encode({
    base: { generation: 1n, epoch: before.epoch, checksum: before.message.checksum },
    checksum: after.message.checksum,
    format: 1,
    header: after.message.sections[0],
    members: byNodeId(members.filter((member) => !kept.has(member))).map(memberSection),
    removed: old.members.map(({ nodeId }) => nodeId).filter((nodeId) => !nodeIds.has(nodeId)).sort(),
    settled,
    slots: changed.size === 0 ? null : pairs(changed, rf),
    target: move === null || move.target === old.move?.target ? null : pairs(move.target, move.rf ?? rf),
  });
}
