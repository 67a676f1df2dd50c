/**
 * A snapshot: what its bytes hash to, whether they may be taken, and what they say.
 *
 * `openSnapshot` looks in the order that a receiver must: length, checksum of the bytes, format, cluster,
 * ring, newer than what is held, predecessor; then the rest is decoded; then it is asked whether it makes
 * sense. Before the checksum holds, no byte of a section is interpreted. Bytes are hashed as they were
 * sent, and nobody encodes again to verify.
 */

import { createHash } from 'node:crypto';

import { NAMES } from './hashes/index.js';
import * as messages from './messages.js';
import { MAX_MEMBERS, MAX_RF, MAX_SLOT_BITS, SLOTS_PER_SECTION } from './messages.js';
import { Damage, NONE, unpack } from './packing.js';
import { Refused } from './refused.js';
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
 */

const FORMAT = 1;
const MAX_WEIGHT = 1_000_000;
const DOMAIN = Buffer.from('annulus snapshot\0');
const NAME = /^[A-Za-z0-9][A-Za-z0-9._-]{0,62}$/;
/** Printable ASCII, no slash in the host; digits as the servers read them, a plus sign included. */
const ENDPOINT = /^[!-.0-~]+:\+?([0-9]+)$/;

/** Whether a ring, node or zone may be called so. @param {unknown} name */
export function nameIsGood(name) {
  return typeof name === 'string' && NAME.test(name);
}

/** host:port with a port from 1 to 65535, at most 255 bytes. @param {unknown} endpoint */
export function endpointIsGood(endpoint) {
  if (typeof endpoint !== 'string' || endpoint.length > 255) return false;
  const port = Number(ENDPOINT.exec(endpoint)?.[1] ?? 0);
  return port >= 1 && port <= 0xffff;
}

/**
 * SHA-256 over the domain tag, the format, the number of sections, then length and SHA-256 of each.
 * Numbers are big-endian: format and count in 4 bytes, lengths in 8.
 *
 * @param {number} format @param {Buffer[]} sections
 */
export function checksum(format, sections) {
  const numbers = Buffer.alloc(8);
  numbers.writeUInt32BE(format, 0);
  numbers.writeUInt32BE(sections.length, 4);
  const whole = createHash('sha256').update(DOMAIN).update(numbers);
  for (const section of sections) {
    numbers.writeBigUInt64BE(BigInt(section.length));
    whole.update(numbers).update(createHash('sha256').update(section).digest());
  }
  return whole.digest();
}

/**
 * The snapshot in a decoded `SnapshotBytes`; throws `Refused`. O(bytes + slots x rf).
 *
 * @param {SnapshotBytes} message @param {Expect} expect @returns {Snapshot}
 */
export function openSnapshot(message, expect) {
  const header = verify(message, expect);
  const { snapshot, strangers } = decode(message.sections, header);
  strangersServeNothing(snapshot, strangers);
  check(snapshot);
  return snapshot;
}

// -- what needs the header alone ------------------------------------------------------------------

/** @param {SnapshotBytes} message @param {Expect} expect */
function verify(message, expect) {
  const { format, sections } = message;
  const size = sections.reduce((sum, section) => sum + section.length, 0);
  if (size === 0 || size > messages.MAX_MESSAGE_BYTES) {
    throw new Refused('length', `${size} bytes in ${sections.length} sections`);
  }
  const found = checksum(format, sections);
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
  return header;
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

/** The message in one section. @param {import('./wire.js').Shape} shape */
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

/** The value, and the members whose state is unknown to this version. @returns {{ snapshot: Snapshot, strangers: Member[] }} */
function decode(sections, header) {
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
  const members = [], strangers = [];
  for (; at <= memberCount; at++) {
    const { member, known } = memberIn(sections, at);
    members.push(member);
    if (!known) strangers.push(member);
  }
  const slotCount = 2 ** slotBits;
  const flat = new Uint16Array(slotCount * replication.rf);
  for (let first = 0; first < slotCount; first += SLOTS_PER_SECTION, at++) {
    const found = section(messages.SLOT_SECTION, sections, at);
    const count = Math.min(SLOTS_PER_SECTION, slotCount - first);
    need(found.first === first && found.count === count, at, 'not the slots expected here');
    flat.set(handlesIn(at, found, replication.rf, count), first * replication.rf);
  }
  let transition = null;
  if (header.transition !== null) {
    [transition, at] = transitionIn(sections, at, header.transition, replication, slotCount);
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
  return { snapshot, strangers };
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

/** The transition, and the place behind its sections. @returns {[Transition, number]} */
function transitionIn(sections, at, header, replication, slotCount) {
  const { id, step, changedSlots } = header;
  need(messages.STEPS.has(step), 0, `step is ${step}`);
  const own = header.replication === null ? null : replicationOf(header.replication);
  const { rf } = own ?? replication;
  need(changedSlots <= slotCount, 0, 'more changed slots than slots');
  const slots = new Uint32Array(changedSlots), flat = new Uint16Array(changedSlots * rf);
  for (let done = 0; done < changedSlots; done += SLOTS_PER_SECTION, at++) {
    const found = section(messages.TARGET_SECTION, sections, at);
    const count = Math.min(SLOTS_PER_SECTION, changedSlots - done);
    need(found.slots.length === count, at, 'not as many changed slots as expected here');
    slots.set(found.slots, done);
    flat.set(handlesIn(at, found, rf, count), done * rf);
  }
  const stepName = messages.STEPS.get(step);
  return [Object.freeze({ id, step, stepName, slots, flat, replication: own }), at];
}

// -- lists and sense ------------------------------------------------------------------------------

/** rf of the new lists while a transition runs. @param {Snapshot} snapshot */
export function targetRf(snapshot) {
  return (snapshot.transition?.replication ?? snapshot.replication).rf;
}

/**
 * The lists without their padding. Equal ones are one array, so that tables stay small and each is judged
 * once. O(handles).
 *
 * @param {Uint16Array} flat @param {number} rf @returns {(readonly number[])[]}
 */
function listsOf(flat, rf) {
  // Handles spell a path from the empty list on: from a list, by a handle, to the list with that handle more.
  const found = [Object.freeze([])];
  const longer = new Map();
  const lists = new Array(flat.length / rf);
  for (let slot = 0; slot < lists.length; slot++) {
    let at = 0;
    for (let place = slot * rf; place < (slot + 1) * rf && flat[place] !== NONE; place++) {
      const path = at * (NONE + 1) + flat[place];
      let next = longer.get(path);
      if (next === undefined) {
        next = found.push(Object.freeze([...found[at], flat[place]])) - 1;
        longer.set(path, next);
      }
      at = next;
    }
    lists[slot] = found[at];
  }
  return lists;
}

/**
 * Per slot the handles of its read set, owner first: the new list in the step `switched`, else the old one.
 *
 * @param {Snapshot} snapshot
 */
export function readLists(snapshot) {
  const { transition } = snapshot;
  const lists = listsOf(snapshot.flat, snapshot.replication.rf);
  if (transition?.step === messages.SWITCHED) {
    const to = listsOf(transition.flat, targetRf(snapshot));
    transition.slots.forEach((slot, at) => (lists[slot] = to[at]));
  }
  return lists;
}

/**
 * A member in a state that is unknown to this version counts as not serving, so no read set may name it: a client
 * must not route around a member by its own opinion.
 *
 * @param {Snapshot} snapshot @param {Member[]} strangers
 */
function strangersServeNothing(snapshot, strangers) {
  // A target may name slots out of bounds until `check` has seen it.
  const bound = snapshot.transition?.slots.every((slot) => slot < 2 ** snapshot.slotBits) ?? true;
  if (strangers.length === 0 || !bound) return;
  const lists = readLists(snapshot);
  for (const { handle, nodeId } of strangers) {
    const slot = lists.findIndex((list) => list.includes(handle));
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
 * @param {Snapshot} snapshot
 */
function check(snapshot) {
  const { epoch, members, replication, transition } = snapshot;
  const sense = (holds, what) => {
    if (!holds) throw new Refused('sense', `epoch ${epoch}: ${what}`);
  };
  const quorumsFit = ({ rf, w, r }) => w <= rf && r <= rf;
  sense(epoch > 0n, 'epoch 0 is never published');
  sense(quorumsFit(replication), 'w and r are 1 to rf');

  const known = new Set();
  let before = '';
  for (const { nodeId, handle } of members) {
    // Names are ASCII, so text compares as bytes do.
    sense(before < nodeId, `member ${nodeId} out of order or twice`);
    sense(handle !== NONE && !known.has(handle), `member ${nodeId} has a taken or reserved handle`);
    before = nodeId;
    known.add(handle);
  }
  const listsMakeSense = (lists, slotOf) => {
    const good = new Set();
    lists.forEach((list, at) => {
      if (good.has(list)) return;
      const member = list.every((handle) => known.has(handle));
      sense(member, `slot ${slotOf(at)} names a handle that no member has`);
      sense(new Set(list).size === list.length, `slot ${slotOf(at)} names a handle twice`);
      good.add(list);
    });
  };
  listsMakeSense(listsOf(snapshot.flat, replication.rf), (slot) => slot);
  if (transition === null) return;

  const slotCount = 2 ** snapshot.slotBits;
  if (transition.replication !== null) {
    sense(quorumsFit(transition.replication), 'w and r of the new lists are 1 to their rf');
    sense(transition.slots.length === slotCount, 'another replication, and not every slot changes');
  }
  let previous = -1;
  for (const slot of transition.slots) {
    sense(previous < slot && slot < slotCount, `changed slot ${slot} is out of order or bounds`);
    previous = slot;
  }
  const lists = listsOf(transition.flat, targetRf(snapshot));
  lists.forEach((list, at) => sense(list.length, `changed slot ${transition.slots[at]} has an empty new list`));
  listsMakeSense(lists, (at) => transition.slots[at]);
}
