/** Which node owns which key, for programs in Node.js: a client of the Annulus control plane. */

export { Client, NoSnapshot, Stale } from './client.js';
export { REASONS, Refused } from './refused.js';
export { CallError, MovedError, RouteError, Router } from './router.js';
export { Lookup, NoOwner, Table } from './table.js';
