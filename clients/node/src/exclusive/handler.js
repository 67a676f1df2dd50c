/** Runs an admitted request: makes the last check before its response, and finds out when its handler has ended. */

import { setImmediate as nextTurn } from 'node:timers/promises';

import { replyToError } from './http.js';

/**
 * @import { IncomingMessage, ServerResponse } from 'node:http'
 * @import { Admission } from './admission.js'
 */

const REASON = 'the lease or the slot was lost, or the grace of a move passed, during the request, which may have been applied';
const HEADERS = { 'Content-Type': 'text/plain', 'Content-Length': REASON.length, Connection: 'close' };
const HEADER_LINES = Object.entries(HEADERS).map(([name, value]) => `${name}: ${value}`);
const RAW_RESPONSE = ['HTTP/1.1 502 Bad Gateway', ...HEADER_LINES, '', REASON].join('\r\n');

/**
 * Resolves when the handler has ended. A closed connection does not show that, because the handler runs on.
 *
 * @param {IncomingMessage} request @param {ServerResponse} response @param {() => unknown} handler
 * @param {() => boolean} mayRespond @param {number} abandonMs
 * @param {Admission | null} closable The request, if the middleware may close it.
 */
export async function runHandler(request, response, handler, mayRespond, abandonMs, closable) {
  const fail = guard(response, mayRespond);
  if (closable) closable.close = fail;
  // A pipelined response has no socket yet, and gets no event if the connection closes first.
  const closed = new Promise((resolve) => (response.socket ? response : request.socket).once('close', resolve));
  const ended = endOf(response, closed);
  /** @type {NodeJS.Timeout | undefined} */
  let timer;
  try {
    const result = /** @type {PromiseLike<unknown> | undefined} */ (handler());
    if (typeof result?.then === 'function') {
      await result;
      await Promise.race([ended, closed]);
    } else if (!(await Promise.race([ended.then(() => true), closed.then(() => false)]))) {
      // The handler of an event stream cleans up on `close`, and never ends its response.
      if (closable && isEventStream(response)) return void (await nextTurn());
      await Promise.race([ended, new Promise((resolve) => (timer = setTimeout(resolve, abandonMs).unref()))]);
    }
  } catch (error) {
    replyToError(response, error);
  } finally {
    clearTimeout(timer);
  }
}

/** `getHeader` misses the fields that were passed to `writeHead`. @param {ServerResponse} response */
function isEventStream(response) {
  return /^content-type: *text\/event-stream/im.test(Reflect.get(response, '_header') ?? '');
}

/**
 * Resolves when the handler ends or destroys the response.
 *
 * @param {ServerResponse} response @param {Promise<unknown>} closed @returns {Promise<unknown>}
 */
function endOf(response, closed) {
  return new Promise((resolve) => {
    /** @type {(method: Function, after: () => unknown) => (...args: unknown[]) => any} */
    const observed = (method, after) => (...args) => {
      const result = Reflect.apply(method, response, args);
      after();
      return result;
    };
    response.destroy = observed(response.destroy, () => resolve(null));
    let end = observed(response.end, () => resolve(null));
    // Later middleware, such as compression, replaces `end`, and may never pass the call on once the client has left.
    Object.defineProperty(response, 'end', {
      configurable: true,
      get: () => end,
      set(replacement) {
        end = observed(replacement, () => closed.then(resolve));
      },
    });
    // A stream that is piped to a closed response never ends it.
    response.on('unpipe', () => (response.destroyed || response.writableEnded) && resolve(null));
  });
}

/**
 * Checks `mayRespond` before each write. If it fails, sends 502 or cuts the response short, and discards the handler's output.
 * `writeHead` sends nothing, so a check there would be too early. Returns a function that fails the response at once.
 *
 * @param {ServerResponse} response @param {() => boolean} mayRespond
 */
function guard(response, mayRespond) {
  const { writeHead, end } = response;
  let started = false;
  let failed = false;

  const fail = () => {
    if (failed) return;
    failed = true;
    if (started) {
      response.req.socket.destroy();
    } else if (!response.headersSent) {
      for (const name of response.getHeaderNames()) response.removeHeader(name);
      Reflect.apply(writeHead, response, [502, 'Bad Gateway', HEADERS]);
      Reflect.apply(end, response, [REASON]);
    } else if (response.socket?.writable) {
      // The handler's head is still buffered, but cannot be replaced.
      response.socket.write(RAW_RESPONSE);
      response.socket.destroySoon();
    } else {
      response.req.socket.destroy();
    }
  };

  for (const name of /** @type {const} */ (['write', 'end', 'flushHeaders'])) {
    const original = response[name];
    /** @type {(...args: unknown[]) => any} */
    const guarded = (...args) => {
      if (!failed && !response.writableEnded && !mayRespond()) fail();
      if (!failed) {
        started = true;
        return Reflect.apply(original, response, args);
      }
      const callback = args.at(-1);
      if (typeof callback === 'function') process.nextTick(callback);
      return name === 'end' ? response : true;
    };
    response[name] = guarded;
  }
  return () => {
    // Its connection may carry the next request by now.
    if (response.writableFinished) return;
    fail();
    // A handler that has not responded yet would throw at its first header.
    for (const name of /** @type {const} */ (['setHeader', 'appendHeader', 'removeHeader', 'writeHead'])) response[name] = () => response;
  };
}
