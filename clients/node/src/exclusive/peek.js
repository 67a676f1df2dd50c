/** Lets a key function read the body, which the handler or the owner must still get. */

import { setImmediate as nextTurn } from 'node:timers/promises';

import { HookError, messageOf } from './http.js';

/** @import { IncomingMessage } from 'node:http' */

const MAX_BYTES = 1 << 20;

/** @type {WeakSet<IncomingMessage>} */
const restored = new WeakSet();

/** @param {IncomingMessage} request @returns {Promise<any>} */
export async function peekJson(request) {
  needUnreadBody(request);
  const chunks = [];
  for (let size = 0; ; ) {
    size += request.readableLength;
    if (request.readableLength > 0) chunks.push(request.read());
    if (size > MAX_BYTES) {
      request.resume();
      throw new HookError(413, `the body has more than ${MAX_BYTES} bytes, too many to take a key from`);
    }
    if (request.complete) break;
    if (request.destroyed) throw new HookError(400, 'the request broke off');
    await new Promise((resolve) => {
      const changed = () => resolve(request.off('readable', changed).off('close', changed));
      request.on('readable', changed).on('close', changed);
    });
  }
  const body = Buffer.concat(chunks);
  if (body.length === 0) throw new HookError(400, 'the key is in a JSON body, but the request has none');
  // In the same turn as the last read, this keeps the stream from ending.
  request.unshift(body);
  restored.add(request);
  // A stream ignores new `data` listeners until the turn after its last `readable` listener has gone.
  await nextTurn();
  try {
    return JSON.parse(body.toString());
  } catch (error) {
    throw new HookError(400, `the key is in the body, which is not JSON: ${messageOf(error)}`);
  }
}

/** Checked for local requests too, so that the mistake shows before the first handover. @param {IncomingMessage} request */
export function needUnreadBody(request) {
  if (request.readableDidRead && !(restored.has(request) && request.readableLength > 0)) {
    throw new Error('the request body was already read; put the Annulus middleware before any body parser, and use peekJson for a key in the body');
  }
}
