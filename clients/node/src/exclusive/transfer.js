/** The wire format of `POST PREFIX/export`: one length-prefixed frame for each slot. */

import { createHash } from 'node:crypto';

import { HookError, MAX_REASON_BYTES, messageOf } from './http.js';
import { PLAINTEXT, isLocal } from './secret.js';

/**
 * @import { IncomingMessage, RequestOptions, ServerResponse } from 'node:http'
 * @import { Peers } from './peers.js'
 */

const LENGTH_BYTES = 4;
const UNCHANGED = 0xffff_ffff;

/** @param {Uint8Array} bytes */
export function digestOf(bytes) {
  return createHash('sha256').update(bytes).digest('hex');
}

/**
 * Sends one slot, and waits while the target is slower.
 *
 * @param {ServerResponse} response @param {Uint8Array} bytes @param {string | null} knownDigest
 */
export async function writeFrame(response, bytes, knownDigest) {
  if (bytes.length >= UNCHANGED) throw new HookError(500, 'a slot must be smaller than 4 GiB');
  const unchanged = knownDigest !== null && knownDigest === digestOf(bytes);
  const length = Buffer.alloc(LENGTH_BYTES);
  length.writeUInt32BE(unchanged ? UNCHANGED : bytes.length);
  // The copy keeps later requests from changing bytes that wait in the socket's buffer.
  if (response.write(unchanged ? length : Buffer.concat([length, bytes])) || response.destroyed) return;
  await new Promise((resolve) => {
    const resume = () => resolve(response.off('drain', resume).off('close', resume));
    response.on('drain', resume).on('close', resume);
  });
}

/**
 * Yields each slot with its bytes, or with null if they are unchanged. Holds one slot at a time.
 *
 * @param {Peers} peers @param {string} service @param {RequestOptions & { isLocalOnly: boolean }} options
 * @param {{ ring: string, slots: number[], digests: (string | null)[], cursor: string | null }} body
 * @returns {AsyncGenerator<[number, Buffer | null]>}
 */
export async function* fetchSlots(peers, service, { isLocalOnly, ...options }, body) {
  const outgoing = peers.request(service, { ...options, method: 'POST' });
  try {
    /** @type {IncomingMessage} */
    const incoming = await new Promise((resolve, reject) => {
      outgoing.on('response', resolve).on('error', reject).once('socket', (socket) => {
        // Nothing is written before the peer's address is known.
        const send = () => (isLocalOnly && !isLocal(socket) ? reject(new Error(PLAINTEXT)) : outgoing.end(JSON.stringify(body)));
        if (socket.connecting) socket.once('connect', send);
        else send();
      });
    });
    const read = readerOf(incoming);
    if (incoming.statusCode !== 200) throw new Error(`status ${incoming.statusCode}: ${await read(MAX_REASON_BYTES)}`);
    for (const slot of body.slots) {
      const readExactly = async (/** @type {number} */ size) => {
        const bytes = await read(size);
        if (bytes.length < size) throw new Error(`the response ends within slot ${slot}`);
        return bytes;
      };
      const length = (await readExactly(LENGTH_BYTES)).readUInt32BE();
      yield [slot, length === UNCHANGED ? null : await readExactly(length)];
    }
    if ((await read(1)).length > 0) throw new Error('the response continues after the last slot');
  } catch (error) {
    options.signal?.throwIfAborted();
    throw new HookError(502, `the export from ${service} failed: ${messageOf(error)}`);
  } finally {
    outgoing.destroy();
  }
}

/** A function that reads `size` bytes, or fewer at the end. @param {IncomingMessage} incoming */
function readerOf(incoming) {
  const chunks = incoming[Symbol.asyncIterator]();
  let rest = Buffer.alloc(0);
  return async (/** @type {number} */ size) => {
    const parts = [];
    for (let missing = size; missing > 0; ) {
      if (rest.length === 0) {
        const { done, value } = await chunks.next();
        if (done) break;
        rest = value;
      }
      const part = rest.subarray(0, missing);
      parts.push(part);
      rest = rest.subarray(part.length);
      missing -= part.length;
    }
    return Buffer.concat(parts);
  };
}
