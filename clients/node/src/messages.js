/**
 * The messages that a client reads and writes, after `proto/annulus/v1/{common,watch}.proto`. Only what a
 * client needs is listed; everything else in a message is passed over.
 */

import { Shape, list, one } from './wire.js';

/** Largest message that is read or sent, in bytes: the servers' own limit. */
export const MAX_MESSAGE_BYTES = 64 * 1024 * 1024;
export const SLOTS_PER_SECTION = 1_024;
export const MAX_MEMBERS = 10_000;
export const MAX_SLOT_BITS = 20;
export const MAX_RF = 7;
/** A header, every member, every slot and every slot's target. */
const MAX_SECTIONS = 1 + MAX_MEMBERS + 2 * (2 ** MAX_SLOT_BITS / SLOTS_PER_SECTION);
/** Most other endpoints that a server's farewell may name and have read. */
const MAX_HINTS = 1_000;
/** Far above the servers' limit, so that a later release can raise it. */
const MAX_REVOKED = 100_000;

export const LAYOUT_SLOTS = 1;
/**
 * Names of states by their number. A state that is not here is read as the first, which serves nothing.
 *
 * @type {Map<number, import('../index.js').MemberState>}
 */
export const STATES = new Map([
  [1, 'joining'],
  [2, 'copying'],
  [3, 'catching_up'],
  [4, 'active'],
  [5, 'draining'],
  [6, 'removed'],
]);
export const UP = 1;
export const WRITING = 2;
export const COPYING = 3;
export const SWITCHED = 7;
/** 8 is the end of a transition and so none of its steps; 9 is the way back from 7. */
export const STEPS = new Map([
  [1, 'prepared'],
  [WRITING, 'writing'],
  [COPYING, 'copying'],
  [4, 'catching_up'],
  [5, 'verified'],
  [6, 'joint'],
  [SWITCHED, 'switched'],
  [9, 'flipping_back'],
]);

/** @typedef {{ format: number, checksum: Buffer, sections: Buffer[] }} SnapshotBytes */
export const SNAPSHOT_BYTES = new Shape('SnapshotBytes', {
  1: one('format', 'u32'),
  2: one('checksum', 'bytes'),
  3: list('sections', 'bytes', MAX_SECTIONS),
});

const REPLICATION_HEADER = new Shape('ReplicationHeader', {
  1: one('rf', 'u32'),
  2: one('w', 'u32'),
  3: one('r', 'u32'),
});

const TRANSITION_HEADER = new Shape('TransitionHeader', {
  1: one('id', 'u64'),
  2: one('step', 'u32'),
  3: one('changedSlots', 'u32'),
  4: one('replication', REPLICATION_HEADER),
});

export const SNAPSHOT_HEADER = new Shape('SnapshotHeader', {
  1: one('format', 'u32'),
  2: one('clusterId', 'bytes'),
  3: one('ring', 'text'),
  4: one('generation', 'u64'),
  5: one('epoch', 'u64'),
  6: one('previousChecksum', 'bytes'),
  7: one('createdAtMs', 'u64'),
  8: one('placementVersion', 'u32'),
  9: one('hash', 'text'),
  10: one('seed', 'u64'),
  11: one('rf', 'u32'),
  12: one('w', 'u32'),
  13: one('r', 'u32'),
  14: one('layout', 'enum'),
  15: one('slotBits', 'u32'),
  16: one('memberCount', 'u32'),
  17: one('transition', TRANSITION_HEADER),
  18: one('signature', 'bytes'),
});

export const MEMBER_SECTION = new Shape('MemberSection', {
  1: one('nodeId', 'text'),
  2: one('incarnation', 'u64'),
  3: one('handle', 'u32'),
  4: one('zone', 'text'),
  5: one('weight', 'u32'),
  6: one('endpoint', 'text'),
  7: one('state', 'enum'),
  8: one('availability', 'enum'),
  11: one('service', 'text'),
});

export const SLOT_SECTION = new Shape('SlotSection', {
  1: one('first', 'u32'),
  2: one('count', 'u32'),
  3: one('bits', 'u32'),
  4: one('handles', 'bytes'),
});

export const TARGET_SECTION = new Shape('TargetSection', {
  1: list('slots', 'u32', SLOTS_PER_SECTION),
  2: one('bits', 'u32'),
  3: one('handles', 'bytes'),
});

const EPOCH_REF = new Shape('EpochRef', {
  1: one('generation', 'u64'),
  2: one('epoch', 'u64'),
  3: one('checksum', 'bytes'),
});

const SLOT_PAIRS = new Shape('SlotPairs', {
  1: list('gaps', 'u32', 2 ** MAX_SLOT_BITS),
  2: one('bits', 'u32'),
  3: one('handles', 'bytes'),
});

export const DELTA = new Shape('Delta', {
  1: one('base', EPOCH_REF),
  2: one('checksum', 'bytes'),
  4: one('format', 'u32'),
  5: one('header', 'bytes'),
  6: list('members', 'bytes', MAX_MEMBERS),
  7: list('removed', 'text', MAX_MEMBERS),
  8: one('settled', 'bool'),
  9: one('slots', SLOT_PAIRS),
  10: one('target', SLOT_PAIRS),
});

const PROGRESS = new Shape('Progress', {
  1: one('generation', 'u64'),
  2: one('epoch', 'u64'),
  3: one('behindMs', 'u64'),
});

const BYE = new Shape('Bye', {
  1: one('reason', 'enum'),
  2: list('tryEndpoints', 'text', MAX_HINTS),
  3: one('retryAfterMs', 'u32'),
});

const REVOCATIONS = new Shape('Revocations', {
  1: list('identities', 'text', MAX_REVOKED),
  2: one('history', 'u64'),
  3: one('version', 'u64'),
});

export const SERVER_LIST = new Shape('ServerList', {
  1: one('clusterId', 'bytes'),
  2: one('generation', 'u64'),
  3: list('endpoints', 'text', MAX_HINTS),
  4: one('logIndex', 'u64'),
  5: one('revocations', REVOCATIONS),
});

export const WATCH_REQUEST = new Shape('WatchRequest', {
  1: one('ring', 'text'),
  2: one('have', EPOCH_REF),
  3: one('watcher', 'text'),
  6: one('patient', 'bool'),
  7: one('listServers', 'bool'),
  8: one('clusterId', 'bytes'),
});

export const WATCH_EVENT = new Shape('WatchEvent', {
  1: one('full', SNAPSHOT_BYTES),
  2: one('delta', DELTA),
  3: one('progress', PROGRESS),
  4: one('bye', BYE),
  6: one('servers', SERVER_LIST),
});

export const REPORT_APPLIED_REQUEST = new Shape('ReportAppliedRequest', {
  1: one('ring', 'text'),
  2: one('watcher', 'text'),
  3: one('applied', EPOCH_REF),
  5: one('ageMs', 'u64'),
});

export const REPORT_APPLIED_RESPONSE = new Shape('ReportAppliedResponse', { 1: one('fork', 'bool') });
