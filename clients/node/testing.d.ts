import type { Client } from './index.js';

export interface TestMember {
  nodeId: string;
  /** host:port. Default `NODE_ID.invalid:1`. */
  endpoint?: string;
  /** host:port of the member's service. Default none. */
  service?: string | null;
  /** Default `z1`. Placement ignores it. */
  zone?: string;
  /** Default 100. */
  weight?: number;
}

export interface TestRingOptions {
  /** The ring's name. Default `test`. */
  ring?: string;
  /** Replicas of each slot. Default 1. */
  rf?: number;
  /** The ring has 2^slotBits slots. Default 10. */
  slotBits?: number;
  /** Default false. */
  hashTags?: boolean;
}

/**
 * A `Client` without a cluster, for tests. It starts at epoch 1, and each change takes effect at once as the next epoch.
 * Placement is repeatable and moves only the slots that it must, but differs from a cluster's. O(members x slots) per change.
 * Invalid members and options throw `TypeError` or `RangeError`.
 */
export class TestRing {
  /** A string is a node ID. */
  constructor(members: readonly (string | TestMember)[], options?: TestRingOptions);
  join(member: string | TestMember): void;
  remove(nodeId: string): void;
  /** The member keeps its slots, and is tried last. */
  markDown(nodeId: string): void;
  markUp(nodeId: string): void;
}
export interface TestRing extends Client {}
