/**
 * A snapshot: what its bytes hash to, whether they may be taken, and what they say.
 *
 * `openSnapshot` looks in the order that a receiver must: length, checksum of the bytes, format, cluster,
 * ring, newer than what is held, predecessor; then the rest is decoded; then it is asked whether it makes
 * sense. Before the checksum holds, no byte of a section is interpreted. Bytes are hashed as they were
 * sent, and nobody encodes again to verify.
 *
 * A delta passes on the sections that it leaves alone as the same objects. Those keep the digest and the
 * value that they had in the base, and their lists are checked again only if a handle is gone.
 */

import { createHash } from 'node:crypto';

import { NAMES } from './hashes/index.js';
import * as messages from './messages.js';
import { MAX_MEMBERS, MAX_RF, SLOTS_PER_SECTION } from './messages.js';
import { Damage, NONE, unpack } from './packing.js';
import { isSameRow } from './read-sets.js';
import { Refused } from './refused.js';
import { MAX_SLOT_BITS, endpointIsGood, nameIsGood } from './validation.js';
import { Malformed } from './wire.js';

/**
 * A place in a ring's history: which snapshot, and what its bytes hash to in 64 hexadecimal digits.
 *
 * @typedef {import('../index.js').EpochRef} EpochRef
 * @typedef {import('../index.js').Member} Member
 * @typedef {import('../index.js').Replication} Replication
 * @typedef {import('../index.js').Snapshot} Snapshot
 * @typedef {import('../index.js').Transition} Transition
 * @typedef {messages.SnapshotBytes} SnapshotBytes
 *
 * What a receiver expects of the next snapshot. The cluster is known once a first snapshot told it;
 * nothing at or below `held` is taken.
 * @typedef {{ clusterId: string | null, ring: string, held: EpochRef | null }} Expect
 *
 * A verified snapshot, with what the next one can reuse. `target` is the transition as it was published,
 * which may list finished slots. It must never refer to its own base, or every epoch would stay in memory.
 * @typedef {{
 *   snapshot: Snapshot, sections: Buffer[], digests: Buffer, strangers: Set<Member>, target: Transition | null,
 * }} Opened
 */

const FORMAT = 1;
const MAX_WEIGHT = 1_000_000;
/** A section's length and SHA-256. */
const DIGEST_BYTES = 8 + 32;
const DOMAIN = Buffer.from('annulus snapshot\0');

/**
 * SHA-256 over the domain tag, the format, the number of sections, then length and SHA-256 of each.
 * Numbers are big-endian: format and count in 4 bytes, lengths in 8.
 *
 * @param {number} format @param {Buffer[]} sections
 */
export function checksum(format, sections) {
  return checksumOf(format, digestsOf(sections, null, []));
}

/** @param {number} format @param {Buffer} digests */
function checksumOf(format, digests) {
  const numbers = Buffer.alloc(8);
  numbers.writeUInt32BE(format, 0);
  numbers.writeUInt32BE(digests.length / DIGEST_BYTES, 4);
  return createHash('sha256').update(DOMAIN).update(numbers).update(digests).digest();
}

/** @param {Buffer[]} sections @param {Opened | null} base @param {(number | undefined)[]} sources */
function digestsOf(sections, base, sources) {
  const digests = Buffer.alloc(sections.length * DIGEST_BYTES);
  for (let at = 0, count; at < sections.length; at += count) {
    const source = sources[at], offset = at * DIGEST_BYTES;
    count = 1;
    if (source === undefined) {
      digests.writeBigUInt64BE(BigInt(sections[at].length), offset);
      digests.set(createHash('sha256').update(sections[at]).digest(), offset + 8);
    } else {
      while (sources[at + count] === source + count) count++;
      base.digests.copy(digests, offset, source * DIGEST_BYTES, (source + count) * DIGEST_BYTES);
    }
  }
  return digests;
}

/** Each section's index in the base, if it is there. @param {Buffer[]} sections @param {Opened | null} base */
function sourcesOf(sections, base) {
  if (base === null) return [];
  const indexes = new Map();
  base.sections.forEach((section, at) => indexes.set(section, at));
  return sections.map((section) => indexes.get(section));
}

/**
 * The snapshot in a decoded `SnapshotBytes`; throws `Refused`. O(bytes + slots x rf), but sections of
 * `base` are only copied. The result is the same with any base.
 *
 * @param {SnapshotBytes} message @param {Expect} expect @param {Opened | null} base @returns {Opened}
 */
export function openSnapshot(message, expect, base) {
  const { sections } = message;
  const sources = sourcesOf(sections, base);
  const { header, digests } = verify(message, expect, base, sources);
  const { snapshot, strangers, fresh } = decode(sections, header, base, sources);
  strangersServeNothing(snapshot, strangers);
  check(snapshot, base, fresh);
  return { snapshot: withoutFinishedSlots(snapshot), sections, digests, strangers, target: snapshot.transition };
}

// -- what needs the header alone ------------------------------------------------------------------

/** @param {SnapshotBytes} message @param {Expect} expect */
function verify(message, expect, base, sources) {
  const { format, sections } = message;
  const size = sections.reduce((sum, section) => sum + section.length, 0);
  if (size === 0 || size > messages.MAX_MESSAGE_BYTES || sections.length > messages.MAX_SECTIONS) {
    throw new Refused('length', `${size} bytes in ${sections.length} sections`);
  }
  const digests = digestsOf(sections, base, sources);
  const found = checksumOf(format, digests);
  if (!found.equals(message.checksum)) {
    const told = hex(message.checksum) || 'nothing';
    throw new Refused('checksum', `sections hash to ${hex(found)}, the message says ${told}`);
  }
  formatIsKnown(format);
  const header = section(messages.SNAPSHOT_HEADER, sections, 0);
  formatIsKnown(header.format);
  need(header.clusterId.length === 16, 0, 'clusterId is not of 16 bytes');
  const clusterId = hex(header.clusterId);
  if (expect.clusterId !== null && clusterId !== expect.clusterId) {
    const told = `snapshot is of cluster ${clusterId}, expected ${expect.clusterId}`;
    throw new Refused('cluster', `${told}; check the endpoints`);
  }
  if (header.ring !== expect.ring) {
    const told = `snapshot is of ring ${JSON.stringify(header.ring)}`;
    throw new Refused('ring', `${told}, expected ${JSON.stringify(expect.ring)}`);
  }
  if (expect.held !== null) isNewer(header, hex(found), expect.held);
  return { header, digests };
}

function formatIsKnown(found) {
  if (found !== FORMAT) {
    throw new Refused('format', `format ${found} needs a newer version of Annulus, this one reads format ${FORMAT}; upgrade this package`);
  }
}

/** Newer than what is held and, when it is the very next, its successor. */
function isNewer(header, found, held) {
  const { generation, epoch } = header;
  const theirs = `epoch ${generation}/${epoch}`, ours = `${held.generation}/${held.epoch}`;
  if (generation === held.generation && epoch === held.epoch && found !== held.checksum) {
    throw new Refused('fork', `FORK: ${theirs} hashes to ${found}, the one held to ${held.checksum}`);
  }
  if (generation < held.generation || (generation === held.generation && epoch <= held.epoch)) {
    throw new Refused('not_newer', `${theirs} is not newer than ${ours}`);
  }
  if (generation === held.generation && epoch === held.epoch + 1n) {
    const previous = previousChecksum(header);
    if (previous !== held.checksum) {
      const told = `${theirs} names predecessor ${previous}`;
      throw new Refused('predecessor', `${told}, the one held hashes to ${held.checksum}`);
    }
  }
}

// -- decoding -------------------------------------------------------------------------------------

/** @param {Uint8Array} bytes */
function hex(bytes) {
  return Buffer.from(bytes.buffer, bytes.byteOffset, bytes.length).toString('hex');
}

function need(holds, at, what) {
  if (!holds) throw new Refused('malformed', `section ${at}: ${what}`);
}

/** The message in one section. @param {import('./wire.js').Codec} shape */
function section(shape, sections, at) {
  need(at < sections.length, at, 'is missing');
  try {
    return shape.decode(sections[at]);
  } catch (error) {
    if (error instanceof Malformed) throw new Refused('malformed', `section ${at}: ${error.message}`);
    throw error;
  }
}

function previousChecksum(header) {
  need(header.previousChecksum.length === 32, 0, 'previousChecksum is not of 32 bytes');
  return hex(header.previousChecksum);
}

/** Bounded before anything is allocated by it. @returns {Replication} */
function replicationOf({ rf, w, r }) {
  for (const [name, value] of Object.entries({ rf, w, r })) {
    need(value >= 1 && value <= MAX_RF, 0, `${name} is ${value}`);
  }
  return Object.freeze({ rf, w, r });
}

/**
 * The value, the members whose state is unknown to this version, and what was not taken from the base: the
 * first slot of each such section, and whether the target.
 *
 * @returns {{ snapshot: Snapshot, strangers: Set<Member>, fresh: { firstSlots: number[], target: boolean } }}
 */
function decode(sections, header, base, sources) {
  const { epoch, slotBits, memberCount } = header;
  const hash = header.hash.replace(/\+tags$/, '');
  if (header.layout !== messages.LAYOUT_SLOTS) {
    const told = `epoch ${epoch}: layout ${header.layout} is unknown to this version`;
    throw new Refused('unknown_layout', `${told}; upgrade this package`);
  }
  if (!NAMES.includes(hash)) {
    const told = `epoch ${epoch}: unknown hash ${JSON.stringify(hash)}; known: ${NAMES.join(' ')}`;
    throw new Refused('unknown_hash', `${told}; upgrade this package`);
  }
  const replication = replicationOf(header);
  need(slotBits >= 1 && slotBits <= MAX_SLOT_BITS, 0, `slotBits is ${slotBits}`);
  need(memberCount <= MAX_MEMBERS && memberCount < sections.length, 0, 'more members than sections');

  let at = 1;
  const members = [], strangers = new Set();
  for (; at <= memberCount; at++) {
    const kept = sources[at] === undefined ? undefined : base.snapshot.members[sources[at] - 1];
    const { member, known } = kept ? { member: kept, known: !base.strangers.has(kept) } : memberIn(sections, at);
    members.push(member);
    if (!known) strangers.add(member);
  }
  const slotCount = 2 ** slotBits;
  const sameShape = base?.snapshot.slotBits === slotBits && base.snapshot.replication.rf === replication.rf;
  // Slot and target sections count only at their own place, behind however many members.
  const isKept = (at) => sameShape && sources[at] === at - memberCount + base.snapshot.members.length;
  const flat = sameShape ? base.snapshot.flat.slice() : new Uint16Array(slotCount * replication.rf);
  const firstSlots = [];
  for (let first = 0; first < slotCount; first += SLOTS_PER_SECTION, at++) {
    if (isKept(at)) continue;
    firstSlots.push(first);
    const found = section(messages.SLOT_SECTION, sections, at);
    const count = Math.min(SLOTS_PER_SECTION, slotCount - first);
    need(found.first === first && found.count === count, at, 'not the slots expected here');
    flat.set(handlesIn(at, found, replication.rf, count), first * replication.rf);
  }
  let transition = null;
  if (header.transition !== null) {
    const kept = sameShape && sections.slice(at).every((_, index) => isKept(at + index)) ? base.target : null;
    [transition, at] = transitionIn(sections, at, header.transition, replication, slotCount, kept);
  }
  need(at === sections.length, at, 'nothing belongs here');
  need(nameIsGood(header.ring), 0, 'ring is not a valid name');
  const snapshot = Object.freeze({
    clusterId: hex(header.clusterId),
    ring: header.ring,
    generation: header.generation,
    epoch,
    previousChecksum: previousChecksum(header),
    createdAtMs: header.createdAtMs,
    placementVersion: header.placementVersion,
    hash,
    hashTags: hash !== header.hash,
    seed: header.seed,
    replication,
    slotBits,
    members: Object.freeze(members),
    flat,
    transition,
  });
  return { snapshot, strangers, fresh: { firstSlots, target: transition?.flat !== base?.target?.flat } };
}

function handlesIn(at, found, rf, lists) {
  try {
    return unpack(found.handles, found.bits, rf, lists);
  } catch (error) {
    if (error instanceof Damage) throw new Refused('malformed', `section ${at}: ${error.message}`);
    throw error;
  }
}

/** A member, and whether its state is known here. @returns {{ member: Member, known: boolean }} */
function memberIn(sections, at) {
  const found = section(messages.MEMBER_SECTION, sections, at);
  need(nameIsGood(found.nodeId), at, 'nodeId is not a valid name');
  need(nameIsGood(found.zone), at, 'zone is not a valid name');
  need(endpointIsGood(found.endpoint), at, 'endpoint is not host:port');
  need(found.service === '' || endpointIsGood(found.service), at, 'service is not host:port');
  need(found.weight <= MAX_WEIGHT, at, `weight is ${found.weight}`);
  need(found.handle <= NONE, at, `handle is ${found.handle}`);
  need(found.state !== 0, at, 'state is missing');
  need(found.availability !== 0, at, 'availability is missing');
  const state = messages.STATES.get(found.state);
  const member = Object.freeze({
    nodeId: found.nodeId,
    incarnation: found.incarnation,
    handle: found.handle,
    zone: found.zone,
    weight: found.weight,
    endpoint: found.endpoint,
    service: found.service || null,
    // A member that joins serves nothing, and so does one whose state is unknown to this version.
    state: state ?? 'joining',
    // What is not known is tried last, which is never wrong.
    up: found.availability === messages.UP,
  });
  return { member, known: state !== undefined };
}

/**
 * The transition, and the place behind its sections. `kept` is the base's, if all sections from `at` on are.
 *
 * @returns {[Transition, number]}
 */
function transitionIn(sections, at, header, replication, slotCount, kept) {
  const { id, step, changedSlots } = header;
  need(messages.STEPS.has(step), 0, `step is ${step}`);
  const own = header.replication === null ? null : replicationOf(header.replication);
  const { rf } = own ?? replication;
  need(changedSlots <= slotCount, 0, 'more changed slots than slots');
  const stepName = messages.STEPS.get(step);
  const end = at + Math.ceil(changedSlots / SLOTS_PER_SECTION);
  if (end === sections.length && kept?.slots.length === changedSlots && kept.flat.length === changedSlots * rf) {
    return [Object.freeze({ id, step, stepName, slots: kept.slots, flat: kept.flat, replication: own }), end];
  }
  const slots = new Uint32Array(changedSlots), flat = new Uint16Array(changedSlots * rf);
  for (let done = 0; done < changedSlots; done += SLOTS_PER_SECTION, at++) {
    const found = section(messages.TARGET_SECTION, sections, at);
    const count = Math.min(SLOTS_PER_SECTION, changedSlots - done);
    need(found.slots.length === count, at, 'not as many changed slots as expected here');
    slots.set(found.slots, done);
    flat.set(handlesIn(at, found, rf, count), done * rf);
  }
  return [Object.freeze({ id, step, stepName, slots, flat, replication: own }), at];
}

// -- lists and sense ------------------------------------------------------------------------------

/** rf of the new lists while a transition runs. @param {Snapshot} snapshot */
export function targetRf(snapshot) {
  return (snapshot.transition?.replication ?? snapshot.replication).rf;
}

/**
 * Per slot the handles of its read set, owner first: the new list in the step `switched`, else the old one.
 *
 * @param {Snapshot} snapshot @returns {import('./read-sets.js').ReadTable}
 */
export function readTable(snapshot) {
  const { transition, flat: old } = snapshot, oldRf = snapshot.replication.rf;
  if (transition?.step !== messages.SWITCHED) return { flat: old, rf: oldRf };
  const newRf = targetRf(snapshot), rf = Math.max(oldRf, newRf), slotCount = 2 ** snapshot.slotBits;
  const flat = new Uint16Array(slotCount * rf);
  const put = (slot, from, row, width) => {
    for (let at = 0; at < rf; at++) flat[slot * rf + at] = at < width ? from[row * width + at] : NONE;
  };
  for (let slot = 0; slot < slotCount; slot++) put(slot, old, slot, oldRf);
  transition.slots.forEach((slot, row) => put(slot, transition.flat, row, newRf));
  return { flat, rf };
}

/**
 * Servers leave finished slots in a large target, so that they need not send it again. Those slots no
 * longer move. A change of replication concerns every slot, even one that keeps its list.
 *
 * @param {Snapshot} snapshot @returns {Snapshot}
 */
function withoutFinishedSlots(snapshot) {
  const { transition } = snapshot, { rf } = snapshot.replication;
  if (transition === null || transition.replication !== null) return snapshot;
  const slots = new Uint32Array(transition.slots.length), flat = new Uint16Array(transition.flat.length);
  let count = 0;
  for (let row = 0; row < slots.length; row++) {
    const slot = transition.slots[row];
    if (isSameRow(snapshot.flat, slot * rf, transition.flat, row * rf, rf)) continue;
    for (let at = 0; at < rf; at++) flat[count * rf + at] = transition.flat[row * rf + at];
    slots[count++] = slot;
  }
  if (count === slots.length) return snapshot;
  const moving = Object.freeze({ ...transition, slots: slots.slice(0, count), flat: flat.slice(0, count * rf) });
  return Object.freeze({ ...snapshot, transition: moving });
}

/**
 * A member in a state that is unknown to this version counts as not serving, so no read set may name it: a client
 * must not route around a member by its own opinion.
 *
 * @param {Snapshot} snapshot @param {Set<Member>} strangers
 */
function strangersServeNothing(snapshot, strangers) {
  if (strangers.size === 0) return;
  // A target may name slots out of bounds until `check` has seen it.
  const bound = snapshot.transition?.slots.every((slot) => slot < 2 ** snapshot.slotBits) ?? true;
  if (!bound) return;
  const { flat, rf } = readTable(snapshot);
  for (const { handle, nodeId } of strangers) {
    const slot = handle === NONE ? -1 : Math.floor(flat.indexOf(handle) / rf);
    if (slot !== -1) {
      const told = `epoch ${snapshot.epoch}: slot ${slot} is read at ${nodeId}`;
      throw new Refused('unknown_state', `${told}, whose state is unknown to this version; upgrade this package`);
    }
  }
}

/**
 * Whether it makes sense: sorted, unique, known members, within bounds. It does not judge quorums: w and r
 * that may lose a write are the operator's choice.
 *
 * @param {Snapshot} snapshot @param {Opened | null} base
 * @param {{ firstSlots: number[], target: boolean }} fresh what was not taken from the base
 */
function check(snapshot, base, fresh) {
  const { epoch, members, replication, transition } = snapshot;
  const senseless = (what) => new Refused('sense', `epoch ${epoch}: ${what}`);
  const sense = (holds, what) => {
    if (!holds) throw senseless(what);
  };
  const quorumsFit = ({ rf, w, r }) => w <= rf && r <= rf;
  sense(epoch > 0n, 'epoch 0 is never published');
  sense(quorumsFit(replication), 'w and r are 1 to rf');

  const known = new Uint8Array(NONE + 1);
  let before = '';
  for (const { nodeId, handle } of members) {
    // Names are ASCII, so text compares as bytes do.
    if (before >= nodeId) throw senseless(`member ${nodeId} out of order or twice`);
    if (handle === NONE || known[handle]) throw senseless(`member ${nodeId} has a taken or reserved handle`);
    before = nodeId;
    known[handle] = 1;
  }
  const listsMakeSense = (flat, rf, from, to, slotOf) => {
    for (let row = from; row < to; row++) {
      const fault = faultOf(flat, row * rf, rf, known);
      if (fault !== null) throw senseless(`slot ${slotOf(row)} names ${fault}`);
    }
  };
  // Once a handle is gone, even a list that did not change may be wrong.
  const checkAll = base === null || base.snapshot.members.some(({ handle }) => !known[handle]);
  const slotCount = 2 ** snapshot.slotBits;
  const size = checkAll ? slotCount : Math.min(SLOTS_PER_SECTION, slotCount);
  for (const first of checkAll ? [0] : fresh.firstSlots) {
    listsMakeSense(snapshot.flat, replication.rf, first, first + size, (slot) => slot);
  }
  if (transition === null) return;

  if (transition.replication !== null) {
    sense(quorumsFit(transition.replication), 'w and r of the new lists are 1 to their rf');
    sense(transition.slots.length === slotCount, 'another replication, and not every slot changes');
  }
  if (!checkAll && !fresh.target) return;
  const { slots, flat } = transition, rf = targetRf(snapshot);
  const misplaced = slots.findIndex((slot, at) => slot >= slotCount || (at > 0 && slots[at - 1] >= slot));
  sense(misplaced === -1, `changed slot ${slots[misplaced]} is out of order or bounds`);
  const empty = slots.findIndex((_, at) => flat[at * rf] === NONE);
  sense(empty === -1, `changed slot ${slots[empty]} has an empty new list`);
  listsMakeSense(flat, rf, 0, slots.length, (at) => slots[at]);
}

/** What the list at `start` must not name; null if it is good. @param {Uint8Array} known by handle */
function faultOf(flat, start, rf, known) {
  let fault = null;
  for (let at = start; at < start + rf && flat[at] !== NONE; at++) {
    if (!known[flat[at]]) return 'a handle that no member has';
    for (let other = start; other < at; other++) if (flat[other] === flat[at]) fault = 'a handle twice';
  }
  return fault;
}
