/** Reads and validates the JSON bodies of hooks. Every failure is a `HookError` with status 400. */

import { NAMES } from '../hashes/index.js';
import { MAX_SLOT_BITS, endpointIsGood } from '../validation.js';
import { HookError } from './http.js';

/**
 * @import { IncomingMessage } from 'node:http'
 * @import { Identity, Routes } from './state.js'
 * @typedef {Record<string, any>} Body
 */

const MAX_BODY_BYTES = 8 * 1024 * 1024;
export const MAX_EXPORT_SLOTS = 64;

/** @param {unknown} holds @param {string} field @param {string} expected @returns {asserts holds} */
function need(holds, field, expected) {
  if (!holds) throw new HookError(400, `${field}: expected ${expected}`);
}

/** @param {unknown} value @param {number} limit */
function isBelow(value, limit) {
  return typeof value === 'number' && Number.isInteger(value) && value >= 0 && value < limit;
}

/** @param {unknown} text */
export function parseU64(text) {
  const value = typeof text === 'string' && /^\d{1,20}$/.test(text) ? BigInt(text) : null;
  return value !== null && value < 1n << 64n ? value : null;
}

/** @param {IncomingMessage} request @returns {Promise<Body>} */
export async function readBody(request) {
  const chunks = [];
  let size = 0;
  for await (const chunk of request) {
    size += chunk.length;
    // Leaving the loop would close the connection before the response.
    if (size <= MAX_BODY_BYTES) chunks.push(chunk);
  }
  need(size <= MAX_BODY_BYTES, 'body', 'at most 8 MiB');
  let body;
  try {
    body = JSON.parse(Buffer.concat(chunks).toString());
  } catch {
    body = null;
  }
  need(body !== null && typeof body === 'object' && !Array.isArray(body), 'body', 'a JSON object');
  return body;
}

/** @param {unknown} value @param {string} field */
export function text(value, field) {
  need(typeof value === 'string', field, 'a string');
  return value;
}

/** @param {unknown} value @param {string} field */
export function u64(value, field) {
  const number = parseU64(value);
  need(number !== null, field, 'a 64-bit number as a decimal string');
  return number;
}

/** @param {unknown} value @param {string} field */
export function address(value, field) {
  need(endpointIsGood(value), field, 'host:port');
  return text(value, field);
}

/** @param {Body} body */
export function cursorOf({ cursor = null }) {
  return cursor === null ? null : text(cursor, 'cursor');
}

/** @param {unknown} slots @param {string} field @param {Identity} identity @returns {number[]} */
export function slotList(slots, field, { slot_bits: slotBits }) {
  const count = 2 ** slotBits;
  need(Array.isArray(slots) && slots.every((slot) => isBelow(slot, count)), field, `a list of numbers below ${count}`);
  return slots;
}

/** The term of each slot. @param {Body} body @param {Identity} identity */
export function termsOf({ slots, terms }, identity) {
  const list = slotList(slots, 'slots', identity);
  need(Array.isArray(terms) && terms.length === list.length, 'terms', 'one for each slot');
  return new Map(list.map((slot, at) => [slot, u64(terms[at], 'terms')]));
}

/** @param {Body} body @returns {Identity} */
export function identityOf({ ring, node, hash, seed, hash_tags, slot_bits }) {
  need(NAMES.includes(hash), 'hash', `one of ${NAMES.join(', ')}`);
  need(typeof hash_tags === 'boolean', 'hash_tags', 'true or false');
  need(isBelow(slot_bits - 1, MAX_SLOT_BITS) && Number.isInteger(slot_bits), 'slot_bits', `1 to ${MAX_SLOT_BITS}`);
  return { ring: text(ring, 'ring'), node: text(node, 'node'), hash, seed: u64(seed, 'seed'), hash_tags, slot_bits };
}

/** When the granted lease ends. @param {Body} body @param {number} nowMs @returns {number} */
export function leaseEndOf({ asked_ms: askedMs, lease_ms: leaseMs }, nowMs) {
  need(isBelow(askedMs, nowMs + 1), 'asked_ms', 'the now_ms of an earlier response');
  need(isBelow(leaseMs, Number.MAX_SAFE_INTEGER), 'lease_ms', 'whole milliseconds');
  return askedMs + leaseMs;
}

/** How long a release may wait for requests. @param {Body} body @returns {number} */
export function waitMsOf({ wait_ms: waitMs = null }) {
  need(waitMs === null || isBelow(waitMs, 2 ** 31), 'wait_ms', 'whole milliseconds');
  return waitMs ?? Infinity;
}

/** How long ago the sidecar was told to stop, if it was. @param {Body} body @returns {number | null} */
export function stoppingMsOf({ stopping_ms: stoppingMs = null }) {
  need(stoppingMs === null || isBelow(stoppingMs, 2 ** 53), 'stopping_ms', 'whole milliseconds');
  return stoppingMs;
}

/** @param {Body} body @param {Identity | null} identity @returns {Routes} */
export function routesOf({ generation, epoch, owners, nodes, down = [] }, identity) {
  need(Array.isArray(nodes), 'nodes', 'a list');
  need(Array.isArray(owners) && owners.every((at) => isBelow(at, nodes.length)), 'owners', 'indexes into nodes');
  need(Array.isArray(down) && down.every((at) => isBelow(at, nodes.length)), 'down', 'indexes into nodes');
  need(!identity || [0, 2 ** identity.slot_bits].includes(owners.length), 'owners', 'one for each slot, or none');
  return {
    generation: u64(generation, 'generation'),
    epoch: u64(epoch, 'epoch'),
    owners,
    down: new Set(down.map((at) => nodes[at]?.node)),
    nodes: nodes.map((peer) => ({
      node: text(peer?.node, 'nodes.node'),
      service: peer.service ? address(peer.service, 'nodes.service') : null,
    })),
  };
}

/** The slots of an export, each with the digest that the target has. @param {Body} body @param {Identity} identity */
export function wantedOf({ slots, digests }, identity) {
  const list = slotList(slots, 'slots', identity);
  need(list.length <= MAX_EXPORT_SLOTS, 'slots', `at most ${MAX_EXPORT_SLOTS}`);
  need(Array.isArray(digests) && digests.length === list.length, 'digests', 'one for each slot');
  return list.map((slot, at) => ({ slot, digest: digests[at] === null ? null : text(digests[at], 'digests') }));
}
