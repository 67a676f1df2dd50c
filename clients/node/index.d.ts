/** Which node owns which key, answered inside your program. Numbers of 64 bits are `bigint`. */

/** A place in a ring's history. Order is by (generation, epoch). */
export interface EpochRef {
  readonly generation: bigint;
  readonly epoch: bigint;
  /** SHA-256 over the snapshot's sections, 64 hexadecimal digits. */
  readonly checksum: string;
}

/** Strings are encoded as UTF-8. */
export type Key = string | Uint8Array;

export type MemberState = 'joining' | 'copying' | 'catching_up' | 'active' | 'draining' | 'removed';

/** A node as a snapshot lists it. */
export interface Member {
  readonly nodeId: string;
  readonly incarnation: bigint;
  /** Its small number for life; tables name it by this. */
  readonly handle: number;
  readonly zone: string;
  readonly weight: number;
  /** host:port */
  readonly endpoint: string;
  /** host:port of the service behind this member, such as its Redis server, if it has published one. */
  readonly service: string | null;
  readonly state: MemberState;
  /** False: to be tried last. */
  readonly up: boolean;
}

/** Replicas of a range, and how many of them a write and an exact read need. */
export interface Replication {
  readonly rf: number;
  readonly w: number;
  readonly r: number;
}

/** What is moving: the new lists of the changed slots, and how far it is. */
export interface Transition {
  readonly id: bigint;
  /** 1 to 7, or 9: the way back from 7. */
  readonly step: number;
  readonly stepName: string;
  /** Sorted, each once. Unless the replication changes, a slot that has its new list is left out. */
  readonly slots: Uint32Array;
  /** rf handles per changed slot, owner first, padded with 65535. */
  readonly flat: Uint16Array;
  /** Of the new lists, where it differs. */
  readonly replication: Replication | null;
}

/** Members and lists at one epoch. */
export interface Snapshot {
  /** 32 hexadecimal digits. */
  readonly clusterId: string;
  readonly ring: string;
  readonly generation: bigint;
  readonly epoch: bigint;
  readonly previousChecksum: string;
  /** Milliseconds since 1970, for people. */
  readonly createdAtMs: bigint;
  readonly placementVersion: number;
  readonly hash: string;
  /** Whether only a key's `{tag}` is hashed, if it has one. */
  readonly hashTags: boolean;
  readonly seed: bigint;
  readonly replication: Replication;
  /** k: 2^k slots. */
  readonly slotBits: number;
  /** Sorted by node id. */
  readonly members: readonly Member[];
  /** rf handles per slot, owner first, padded with 65535. */
  readonly flat: Uint16Array;
  readonly transition: Transition | null;
}

/** Where a key lives, at one epoch. */
export interface Lookup {
  /** Of the read set, owner first; never empty. */
  readonly nodes: readonly Member[];
  /** The same nodes, those marked down last. */
  readonly toTry: readonly Member[];
  /** The same as `nodes`. */
  readonly readSet: readonly Member[];
  /** The members that must receive writes: the old replicas, then any incoming ones. O(log moving slots). */
  readonly writeSet: readonly Member[];
  /** Whether the read set has fewer than rf members. Members that are marked down still count. */
  readonly underReplicated: boolean;
  readonly owner: Member;
  readonly generation: bigint;
  readonly epoch: bigint;
  readonly slot: number;
  readonly hash: bigint;
  /** (start, end]: the piece of the circle that the key is in. */
  readonly range: [start: bigint, end: bigint];
}

/** How a ring assigns its slots, at one epoch. */
export interface Placement {
  /** slots, tokens, rendezvous, jump, or a name from a newer version. */
  readonly strategy: string;
  /** Tokens of a node of weight 100; 0 for other strategies. */
  readonly tokenCount: number;
  /** Sorted tokens by node ID. Members without tokens are absent. */
  readonly tokens: ReadonlyMap<string, readonly bigint[]>;
  /** Jump rings: buckets by node ID. */
  readonly buckets: ReadonlyMap<string, number>;
}

/** A token and the node it belongs to. */
export interface Token {
  readonly token: bigint;
  readonly nodeId: string;
}

/** A verified snapshot laid out for lookup; immutable. */
export interface Table {
  readonly place: EpochRef;
  readonly snapshot: Snapshot;
  readonly slotCount: number;
  /** Decoded on first use; throws `Refused` if the tokens are malformed. */
  readonly placement: Placement;
  /**
   * The token at which the walk for `key` starts; null if the ring has no tokens.
   * Throws as `lookup` and `placement` do. O(members x log tokens).
   */
  tokenOf(key: Key): Token | null;
  /** The read set of a slot, owner first; empty where nobody owns it. */
  nodesOf(slot: number): readonly Member[];
  /** The write set of a slot; see `Lookup.writeSet`. */
  writeSetOf(slot: number): readonly Member[];
  /** Throws `NoOwner`, or `TypeError` for an invalid key. */
  lookup(key: Key): Lookup;
  /** Where keys of this hash live. */
  lookupHash(hash: bigint): Lookup;
}

/** What changed between two snapshots that were held one after the other. */
export interface Change {
  readonly before: EpochRef | null;
  readonly after: EpochRef;
  readonly joined: readonly string[];
  readonly left: readonly string[];
  /** Nodes of both whose entry differs. */
  readonly altered: readonly string[];
  /**
   * Slots (of the finer table) that are read elsewhere, or in another order. Every slot if epochs were skipped,
   * because one may have left and returned, and if the generation or hash changed.
   */
  readonly moved: readonly number[];
}

/** Why bytes were refused; `REASONS` says what each means. */
export type Reason =
  | 'length'
  | 'checksum'
  | 'format'
  | 'malformed'
  | 'cluster'
  | 'ring'
  | 'fork'
  | 'not_newer'
  | 'predecessor'
  | 'unknown_layout'
  | 'unknown_hash'
  | 'unknown_state'
  | 'sense'
  | 'base';

/** A picture of the client at one moment. */
export interface Status {
  readonly ring: string;
  readonly place: EpochRef | null;
  /** none, disk, file, or the endpoint whose stream brought it. */
  readonly source: string;
  /**
   * Since a server that follows its leader last said that this is the newest; for a file, since it was
   * written.
   */
  readonly ageMs: number | null;
  /** The server whose stream is open. */
  readonly endpoint: string | null;
  readonly lastError: string | null;
  /** Snapshots taken. */
  readonly accepted: number;
  /** How often something was refused, by reason. */
  readonly refused: Readonly<Partial<Record<Reason, number>>>;
  /** The alarm: one epoch was seen with two checksums. Set once, and for good. */
  readonly fork: boolean;
}

export interface ClientOptions {
  /** Keeps the last two good snapshots, for a start without servers. */
  directory?: string | null;
  /** Read once, for use without any server. */
  file?: string | null;
  /** 32 hexadecimal digits; without it, the first snapshot tells it. */
  clusterId?: string | null;
  /** What servers show this client as: at most 128 bytes. Default `annulus-node`. */
  name?: string | null;
  /** Older knowledge makes lookups throw `Stale`. Default: they go on for as long as it takes. */
  refuseAfterMs?: number | null;
  /** A stream that says nothing for so long is given up. Default 15,000. */
  silenceMs?: number;
  /** Default 2,000. */
  connectTimeoutMs?: number;
  /** Base and cap of the pause between two streams. Default [100, 5,000]. */
  backoffMs?: readonly [base: number, cap: number];
  /** Enables mutual TLS. */
  tls?: TlsFiles | null;
}

/** Paths of PEM files. They are read again for each connection, so they can be rotated. */
export interface TlsFiles {
  ca: string;
  cert: string;
  key: string;
}

/** Routes keys of one ring. It keeps the process alive until it is closed. */
export class Client {
  /**
   * `endpoints` are servers of the control plane, "host:port". What is on disk is read before this
   * returns. Throws `TypeError` or `RangeError` for what makes no sense, `Refused` for a `file` that is not
   * taken, or what the file system says of it.
   */
  constructor(endpoints: string | readonly string[], ring: string, options?: ClientOptions);
  /** Where `key` lives: asks nobody, waits for nothing. Throws `NoSnapshot`, `Stale` or `NoOwner`. */
  lookup(key: Key): Lookup;
  /** A key that hashes to `slot`, found once and cached. Throws `NoSnapshot`, `Stale` or `RangeError`. */
  slotKey(slot: number): string;
  /** What is held, for many lookups at one epoch. Throws `NoSnapshot` or `Stale`. */
  table(): Table;
  status(): Status;
  /** Waits until this epoch (default 1) or a newer one is held; whether it is when the time is over. */
  waitFor(epoch?: number | bigint, timeoutMs?: number): Promise<boolean>;
  /**
   * Reports that `table` may be outdated, waits up to `timeoutMs` (default 0), and returns whether a newer
   * one is held. If none arrives soon, the watch moves to another server, at most once a second.
   */
  refresh(table: Table, timeoutMs?: number): Promise<boolean>;
  /** What changes from now on, until the client is closed; several epochs may come as one change. */
  changes(): AsyncGenerator<Change, void, void>;
  /** Ends the watch and every `changes`; lookups go on. */
  close(): Promise<void>;
}

/** What a request carries, so that a node can check its routing. */
export interface Stamp {
  readonly ring: string;
  readonly generation: bigint;
  readonly epoch: bigint;
  /** 1, or 2 when the router follows a node's hint. */
  readonly hops: number;
}

/** Where one attempt goes. */
export interface Target {
  readonly member: Member;
  readonly slot: number;
  readonly stamp: Stamp;
  /** The stamp and key as `annulus-*` headers. For gRPC, use `Metadata.fromHttp2Headers(headers)`. */
  readonly headers: Record<string, string>;
  /** This attempt's share of the deadline. */
  readonly timeoutMs: number;
  /** Aborted when the attempt times out. */
  readonly signal: AbortSignal;
}

export interface CallOptions {
  /** For all attempts together. Default 5,000. */
  timeoutMs?: number;
  /** `owner` (the default), or `any` member of the read set. */
  reach?: 'owner' | 'any';
  /** Whether the request may be sent again after an unknown outcome. Default false. */
  repeatable?: boolean;
  /** Default 8. Earlier attempts that ended as `unavailable` do not count. */
  maxTries?: number;
}

/** Sends requests over any transport, follows epoch mismatches and fails over between replicas. */
export class Router {
  constructor(client: Client, defaults?: CallOptions);
  /**
   * Calls `attempt` until it returns. A `CallError` leads to a retry or a `RouteError`; other errors are
   * rethrown. Waits for the first snapshot, and otherwise throws as `Client.lookup` does.
   */
  call<T>(key: Key, attempt: (target: Target) => T | Promise<T>, options?: CallOptions): Promise<T>;
}

/** `unknown` means that the request may have been executed. Every other kind means that it was not. */
export type FailureKind = 'stale' | 'behind' | 'sealed' | 'not-owner' | 'unavailable' | 'unknown';

/** Thrown by an attempt to tell the router why it failed. */
export class CallError extends Error {
  constructor(kind: FailureKind, details?: { epoch?: bigint | number; owner?: string | null; cause?: unknown });
  /** The refusal in fetch `Headers` or gRPC `Metadata`, if there is one. */
  static fromHeaders(headers: { get(name: string): unknown }): CallError | null;
  readonly kind: FailureKind;
  /** The node's epoch; 0 if it gave none. */
  readonly epoch: bigint;
  /** The owner according to the node. */
  readonly owner: string | null;
}

/**
 * The store did nothing, because the slot has moved. The router follows this for one hop, even to a node that the
 * snapshot lacks, and does not wait for a newer snapshot first. If it cannot use the destination, for example because
 * it is malformed, this is the same as a `not-owner` error without an owner.
 *
 * The address of such a node comes from a store and not from a verified snapshot, so the attempt must check that it
 * has reached `target.member.nodeId` of this ring.
 */
export class MovedError extends CallError {
  /** `epoch` is the move's epoch. Omit it if the store does not know it. */
  constructor(details: { epoch?: bigint | number; node?: string | null; address?: string | null; cause?: unknown });
  /** The node ID of the slot's destination. */
  readonly node: string | null;
  /** The destination's host:port. Ignored if the snapshot has `node`. */
  readonly address: string | null;
}

/** The router gave up. `cause` is the last `CallError`. */
export class RouteError extends Error {
  /** `unknown` if any attempt may have been executed, otherwise the kind of the last failure. */
  readonly kind: FailureKind;
  readonly nodeId: string;
  readonly epoch: bigint;
  readonly tries: number;
}

/** Nothing is held yet: no server answered so far, and there is no file. */
export class NoSnapshot extends Error {}
/** What is held is older than the caller allows. */
export class Stale extends Error {}
/** The ring has no node for this key: it is not founded yet. */
export class NoOwner extends Error {}
/** What was received or read is not taken. */
export class Refused extends Error {
  constructor(why: Reason, message: string);
  readonly why: Reason;
}
export const REASONS: Readonly<Record<Reason, string>>;
