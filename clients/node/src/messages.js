/** The protobuf messages that a client reads and writes, and their constants. */

import { MAX_SLOT_BITS } from './validation.js';
import { Codec } from './wire.js';

/** Largest message that is read or sent, in bytes: the servers' own limit. */
export const MAX_MESSAGE_BYTES = 64 * 1024 * 1024;
export const SLOTS_PER_SECTION = 1_024;
export const MAX_MEMBERS = 10_000;
export const MAX_RF = 7;
/** A header, every member, every slot and every slot's target. */
export const MAX_SECTIONS = 1 + MAX_MEMBERS + 2 * (2 ** MAX_SLOT_BITS / SLOTS_PER_SECTION);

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

// A malformed strategy or token list must not affect routing; `placement.js` decodes them.
export const SNAPSHOT_HEADER = new Codec('SnapshotHeader', 'strategy');
export const MEMBER_SECTION = new Codec('MemberSection', 'tokens');

export const SNAPSHOT_BYTES = new Codec('SnapshotBytes');
export const SLOT_SECTION = new Codec('SlotSection');
export const TARGET_SECTION = new Codec('TargetSection');
export const DELTA = new Codec('Delta');
export const SERVER_LIST = new Codec('ServerList');
export const WATCH_REQUEST = new Codec('WatchRequest');
export const WATCH_EVENT = new Codec('WatchEvent');
export const REPORT_APPLIED_REQUEST = new Codec('ReportAppliedRequest');
export const REPORT_APPLIED_RESPONSE = new Codec('ReportAppliedResponse');
