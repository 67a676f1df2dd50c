import type { IncomingMessage, Server, ServerResponse } from 'node:http';
import type { ConnectionOptions } from 'node:tls';

import type { Key } from './index.js';

/** Callbacks may return promises. The application keeps its state by slot. */
export interface ExclusiveOptions<Request extends IncomingMessage = IncomingMessage> {
  /** The request's key, or null or undefined to bypass the middleware. Only `peekJson` may read the body. */
  key(request: Request): Key | null | undefined | Promise<Key | null | undefined>;
  /** Serializes one slot; nothing if it is empty. During the bulk copy, the slot's requests still run. */
  export?(slot: number): Exported | Promise<Exported>;
  /** Loads one slot's exported bytes, which are never empty. `drop` runs first. */
  import?(slot: number, bytes: Buffer): unknown;
  /** Deletes one slot's state, if it has any. */
  drop?(slot: number): unknown;
  /** The sidecar's `--hooks` path. Default `/annulus`. */
  prefix?: string;
  /** Longest wait of a request for a handover or a lease. Default 10,000. */
  holdMs?: number;
  /**
   * How long a request stays in flight after its client has left, if its handler returned no promise and never
   * ends the response. Default 60,000.
   */
  abandonMs?: number;
  /** Longest wait of a forwarded request for its response to start. Default 0: until the owner is marked down. */
  forwardTimeoutMs?: number;
  /**
   * TLS for forwarding and transfers, such as `{ ca }`. A peer's certificate must name the host of its address. Without
   * it, a transfer from another host needs `ANNULUS_INSECURE_SECRETS=1`.
   */
  tls?: ConnectionOptions | null;
  /** Runs for each slot that this node owns. */
  worker?: Worker | null;
}

/**
 * Work that follows the ownership of slots. One slot's functions never overlap, and a handover waits for their
 * promises. An error in `gained` or `run` is logged, and it is called again after 1 s.
 */
export interface Worker {
  /** This node has the slot and a lease. The slot's requests wait until this has succeeded. */
  gained?(ownership: Ownership, signal: AbortSignal): unknown;
  /**
   * Runs while the slot is served. The signal aborts when the slot begins to move or the lease is lost. It starts
   * again if the move is aborted.
   */
  run?(ownership: Ownership, signal: AbortSignal): unknown;
  /**
   * Follows each successful `gained`. In a handover it runs after the slot's requests and before its export. After
   * the loss of the lease it runs at once, and another node may already own the slot.
   */
  lost?(ownership: Ownership): unknown;
}

/**
 * For `key`: parses a JSON body of at most 1 MiB, and leaves it unread. Rejects with an error whose `status` is 400
 * or 413, which becomes the response.
 */
export function peekJson(request: IncomingMessage): Promise<any>;

/** Strings are encoded as UTF-8. */
export type Exported = Uint8Array | string | null | undefined;

/** The slot of an admitted request. (`generation`, `term`) is its fencing token. */
export interface Ownership {
  readonly slot: number;
  readonly generation: bigint;
  readonly term: bigint;
}

/**
 * Serves the hooks of an exclusive ring, and admits, holds or forwards requests. Create one per process. The hooks
 * require the secret in `ANNULUS_HOOK_SECRET`, and refuse every call if that is not set.
 */
export class Exclusive<Request extends IncomingMessage = IncomingMessage> {
  /** Throws `TypeError` or `RangeError` for an invalid option. */
  constructor(options: ExclusiveOptions<Request> | (Partial<ExclusiveOptions<Request>> & { worker: Worker }));
  /**
   * Routes the server's WebSockets and other upgrades by key, before any of its `upgrade` listeners runs. `key` then
   * also gets plain `node:http` requests. It also closes a request or a connection `graceMs` (default 5,000) after
   * its slot began to leave, or at once if the slot or the lease is lost. Without this call, an upgrade with a key
   * gets 403 on any server of the process.
   */
  routeConnections(server: Server, options?: { graceMs?: number }): void;
  /**
   * Aborts when the request's slot begins to move, or this node loses it or its lease. It may already have. A handler
   * that may run for long should then finish, or close its WebSocket with code 1012.
   */
  leaving(request: IncomingMessage): AbortSignal;
  /** Keeps a request or a connection in flight until `work` has settled, even after it has closed. */
  waitFor(request: IncomingMessage, work: PromiseLike<unknown>): void;
  /**
   * Serves the hooks for a worker that has no server of its own, on 127.0.0.1 by default. On SIGTERM or SIGINT it
   * returns the result of `shutdown`.
   */
  serve(port: number, host?: string): Promise<void>;
  /**
   * Wraps a `node:http` handler. A request is in flight until the handler's promise, if any, has settled and its
   * response has ended. An error in the handler or in `key` is logged and gives 500.
   */
  wrap<Response extends ServerResponse>(
    handler: (request: Request, response: Response) => unknown,
  ): (request: Request, response: Response) => void;
  /** For Express and Connect, before any body parser. A request is in flight until a handler ends its response. */
  readonly middleware: (request: Request, response: ServerResponse, next: (error?: unknown) => void) => void;
  /** Undefined for a request that had no key. */
  ownership(request: IncomingMessage): Ownership | undefined;
  /**
   * Sets the load that the balancer counts for a request in flight, which is 1 by default. Use one unit on all nodes,
   * such as microseconds of CPU time. Does nothing for a request without a key. Throws `TypeError` or `RangeError`
   * unless `cost` is an integer from 0 to 2^32 - 1.
   */
  setCost(request: IncomingMessage, cost: number): void;
  /** The slots that are served now, ascending; none without a lease. O(slots log slots). */
  servedSlots(): number[];
  /**
   * Asks the sidecar to drain this node, and resolves when the slots have moved and the ring's soak has ended. Call it
   * on SIGTERM, and close the server afterward. Rejects if slots are left after `timeoutMs` (default 25,000), or if the
   * sidecar cannot drain.
   */
  shutdown(options?: { timeoutMs?: number }): Promise<void>;
}
