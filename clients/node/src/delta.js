/**
 * A delta applied: the sections of the full snapshot, byte for byte, or a refusal.
 *
 * Nothing of a delta is believed: what it leads to is opened like any other snapshot, and unless its
 * sections hash to what the sender has, the caller keeps what it holds and asks for the full one.
 */

import * as messages from './messages.js';
import { MAX_RF, SLOTS_PER_SECTION } from './messages.js';
import { Damage, pack, unpack } from './packing.js';
import { Refused } from './refused.js';
import { targetRf } from './snapshot.js';
import { Malformed } from './wire.js';

function need(holds, what) {
  if (!holds) throw new Refused('malformed', `delta: ${what}`);
}

function decode(shape, bytes, what) {
  try {
    return shape.decode(bytes);
  } catch (error) {
    if (error instanceof Malformed) throw new Refused('malformed', `delta: ${what} that is none`);
    throw error;
  }
}

/**
 * The `SnapshotBytes` that a decoded `Delta` leads to from what is held, not yet verified; throws `Refused`.
 *
 * @param {import('./table.js').Table} held
 * @returns {messages.SnapshotBytes}
 */
export function apply(held, delta) {
  const { message: base, snapshot, place } = held;
  const { generation, epoch, checksum } = delta.base ?? { generation: 0n, epoch: 0n, checksum: Buffer.alloc(0) };
  const same = generation === place.generation && epoch === place.epoch && base.checksum.equals(checksum);
  if (!same) {
    const told = `delta from epoch ${generation}/${epoch}, held is ${place.generation}/${place.epoch}`;
    throw new Refused('base', `${told} (${place.checksum})`);
  }
  need(delta.format === base.format, 'another format than its base has');
  const header = decode(messages.SNAPSHOT_HEADER, delta.header, 'a header');
  const { rf } = snapshot.replication;
  need(header.slotBits === snapshot.slotBits && header.rf === rf, 'another k or rf than its base has');

  const sections = [delta.header, ...members(base, snapshot, delta), ...slots(base, snapshot, delta)];
  if (header.transition === null) {
    need(delta.target === null, 'a target without its transition');
  } else {
    sections.push(...target(base, snapshot, delta, header.transition));
  }
  return { format: delta.format, checksum: delta.checksum, sections };
}

const rises = (names) => names.every((name, at) => at === 0 || names[at - 1] < name);

/** The base's without those that are gone, with those that are new or differ, by node id. */
function members(base, snapshot, delta) {
  if (delta.members.length + delta.removed.length === 0) return base.sections.slice(1, 1 + snapshot.members.length);
  const fresh = delta.members.map((bytes) => decode(messages.MEMBER_SECTION, bytes, 'a member').nodeId);
  need(rises(fresh) && rises(delta.removed), 'members out of order or twice');
  const merged = new Map(snapshot.members.map(({ nodeId }, at) => [nodeId, base.sections[1 + at]]));
  for (const nodeId of delta.removed) need(merged.delete(nodeId), 'removes a member that is not in the base snapshot');
  fresh.forEach((nodeId, at) => merged.set(nodeId, delta.members[at]));
  return [...merged.keys()].sort().map((nodeId) => merged.get(nodeId));
}

/** (slot, its rf handles) pairs, sorted by slot. */
function pairs(message, rf, slotCount) {
  const slots = new Uint32Array(message.gaps.length);
  let slot = 0;
  message.gaps.forEach((gap, at) => {
    need(at === 0 || gap > 0, 'a slot twice');
    slot += gap;
    need(slot < slotCount, 'a slot out of bounds');
    slots[at] = slot;
  });
  try {
    return { slots, flat: unpack(message.handles, message.bits, rf, slots.length) };
  } catch (error) {
    if (error instanceof Damage) throw new Refused('malformed', `delta: ${error.message}`);
    throw error;
  }
}

/** The base's slot sections, those in which a list was named packed again. */
function slots(base, snapshot, delta) {
  const { rf } = snapshot.replication;
  const slotCount = 2 ** snapshot.slotBits;
  const first = 1 + snapshot.members.length;
  const sections = base.sections.slice(first, first + Math.ceil(slotCount / SLOTS_PER_SECTION));
  const changes = [];
  if (delta.settled) {
    need(snapshot.transition !== null, 'completes a transition that is not in the base snapshot');
    need(targetRf(snapshot) === rf, 'a target of another rf has settled');
    changes.push(snapshot.transition);
  }
  if (delta.slots !== null) changes.push(pairs(delta.slots, rf, slotCount));

  const flat = snapshot.flat.slice(), touched = new Set();
  for (const change of changes) {
    change.slots.forEach((slot, at) => {
      for (let place = 0; place < rf; place++) flat[slot * rf + place] = change.flat[at * rf + place];
      touched.add(Math.floor(slot / SLOTS_PER_SECTION));
    });
  }
  for (const at of touched) {
    const start = at * SLOTS_PER_SECTION;
    const count = Math.min(SLOTS_PER_SECTION, slotCount - start);
    const packed = pack(flat.subarray(start * rf, (start + count) * rf));
    sections[at] = messages.SLOT_SECTION.encode({ first: start, count, ...packed });
  }
  return sections;
}

/** Sections of the running transition's target: the delta's, or the base's where it has none. */
function target(base, snapshot, delta, header) {
  const rf = header.replication?.rf ?? snapshot.replication.rf;
  need(rf >= 1 && rf <= MAX_RF, 'an invalid replication factor');
  const slotCount = 2 ** snapshot.slotBits;
  if (delta.target === null) {
    need(snapshot.transition !== null, 'a transition without its target');
    need(targetRf(snapshot) === rf, 'another rf than its base has, without the lists');
    return base.sections.slice(1 + snapshot.members.length + Math.ceil(slotCount / SLOTS_PER_SECTION));
  }
  const found = pairs(delta.target, rf, slotCount);
  const sections = [];
  for (let at = 0; at < found.slots.length; at += SLOTS_PER_SECTION) {
    const chunk = found.slots.subarray(at, at + SLOTS_PER_SECTION);
    const packed = pack(found.flat.subarray(at * rf, (at + chunk.length) * rf));
    sections.push(messages.TARGET_SECTION.encode({ slots: Array.from(chunk), ...packed }));
  }
  return sections;
}
