/** Builds the snapshots of `TestRing`, placing slots by weighted rendezvous hashing. */

import { hashOf } from './hashes/index.js';
import * as messages from './messages.js';
import { withDefaults } from './options.js';
import { NONE, pack } from './packing.js';
import { checksum } from './snapshot.js';
import { MAX_SLOT_BITS, endpointIsGood, nameIsGood } from './validation.js';

/**
 * @import { EpochRef } from '../index.js'
 * @import { TestMember, TestRingOptions } from '../testing.js'
 * @typedef {Required<TestMember> & { handle: number, up: boolean }} Entry
 */

const FORMAT = 1;
const HASH = 'xxh3-64';
const MAX_WEIGHT = 1_000_000;
const ACTIVE = 4;
const DOWN = 2;

/** @param {string} name @param {number} value @param {number} least @param {number} most */
function needInteger(name, value, least, most) {
  if (!Number.isInteger(value) || value < least || value > most) {
    throw new RangeError(`${name}: an integer from ${least} to ${most}, not ${value}`);
  }
}

/** @param {boolean} holds @param {string} name @param {string} expected @param {unknown} value */
function need(holds, name, expected, value) {
  if (!holds) throw new TypeError(`${name}: ${expected}, not ${JSON.stringify(value)}`);
}

/** @param {string} name @param {unknown} value */
function needName(name, value) {
  need(nameIsGood(value), name, '1 to 63 letters, digits, dots, dashes or underscores', value);
}

/** @param {Required<TestRingOptions>} options */
export function checkedOptions(options) {
  needName('ring', options.ring);
  needInteger('rf', options.rf, 1, messages.MAX_RF);
  needInteger('slotBits', options.slotBits, 1, MAX_SLOT_BITS);
  need(typeof options.hashTags === 'boolean', 'hashTags', 'a boolean', options.hashTags);
  return options;
}

/** @param {string | TestMember} member */
export function checkedMember(member) {
  const given = typeof member === 'string' ? { nodeId: member } : member;
  needName('nodeId', given?.nodeId);
  /** @type {Required<TestMember>} */
  const defaults = { nodeId: '', endpoint: `${given.nodeId}.invalid:1`, service: null, zone: 'z1', weight: 100 };
  const all = withDefaults(defaults, given);
  needName('zone', all.zone);
  need(endpointIsGood(all.endpoint), 'endpoint', 'host:port', all.endpoint);
  need(all.service === null || endpointIsGood(all.service), 'service', 'host:port', all.service);
  needInteger('weight', all.weight, 0, MAX_WEIGHT);
  return all;
}

/** @param {Entry[]} members @param {Required<TestRingOptions>} options @param {EpochRef | null} previous */
export function snapshotOf(members, { ring, rf, slotBits, hashTags }, previous) {
  const sorted = members.toSorted((a, b) => (a.nodeId < b.nodeId ? -1 : 1));
  const majority = Math.floor(rf / 2) + 1;
  const header = messages.SNAPSHOT_HEADER.encode({
    format: FORMAT,
    clusterId: Buffer.alloc(16, 1),
    ring,
    generation: 1n,
    epoch: (previous?.epoch ?? 0n) + 1n,
    previousChecksum: previous ? Buffer.from(previous.checksum, 'hex') : Buffer.alloc(32),
    hash: hashTags ? `${HASH}+tags` : HASH,
    rf,
    w: majority,
    r: majority,
    layout: messages.LAYOUT_SLOTS,
    slotBits,
    memberCount: sorted.length,
  });
  const sections = [header];
  for (const { service, up, ...member } of sorted) {
    const status = { incarnation: 1n, state: ACTIVE, availability: up ? messages.UP : DOWN };
    sections.push(messages.MEMBER_SECTION.encode({ ...member, ...status, service: service ?? '' }));
  }
  const slotCount = 2 ** slotBits;
  const flat = place(sorted, slotCount, rf);
  for (let first = 0; first < slotCount; first += messages.SLOTS_PER_SECTION) {
    const count = Math.min(messages.SLOTS_PER_SECTION, slotCount - first);
    sections.push(messages.SLOT_SECTION.encode({ first, count, ...pack(flat.subarray(first * rf, (first + count) * rf)) }));
  }
  return { format: FORMAT, sections, checksum: checksum(FORMAT, sections) };
}

/** rf handles for each slot. @param {Entry[]} members @param {number} slotCount @param {number} rf */
function place(members, slotCount, rf) {
  const hash = /** @type {NonNullable<ReturnType<typeof hashOf>>} */ (hashOf(HASH, 0n));
  const flat = new Uint16Array(slotCount * rf).fill(NONE);
  const scores = new Float64Array(slotCount * rf);
  for (const { nodeId, handle, weight } of members) {
    const input = Buffer.from(`....${nodeId}`);
    for (let slot = 0; slot < slotCount; slot++) {
      input.writeUInt32BE(slot);
      const score = weight / -Math.log(((hash(input).hi >>> 0) + 0.5) / 2 ** 32);
      const end = (slot + 1) * rf;
      let at = slot * rf;
      while (at < end && scores[at] >= score) at++;
      if (at === end) continue;
      scores.copyWithin(at + 1, at, end - 1)[at] = score;
      flat.copyWithin(at + 1, at, end - 1)[at] = handle;
    }
  }
  return flat;
}
