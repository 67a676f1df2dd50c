/** The responses that the middleware makes itself. */

import { STATUS_CODES } from 'node:http';

/** @import { IncomingMessage, ServerResponse } from 'node:http' */

/** `annulus check` quotes no longer body. */
export const MAX_REASON_BYTES = 200;

/** The failure of a hook or of `peekJson`, with its HTTP status. */
export class HookError extends Error {
  /** @param {number} status @param {string} message */
  constructor(status, message) {
    super(message);
    this.status = status;
  }
}

/** @param {unknown} error */
export function messageOf(error) {
  return error instanceof Error ? error.message : String(error);
}

/** The path and query as sent. Express and Connect remove the mount path from `url`. @param {IncomingMessage} request */
export function urlOf(request) {
  return /** @type {{ originalUrl?: string }} */ (request).originalUrl ?? request.url ?? '/';
}

/**
 * Keeps the server's `timeout` from counting time that is not the application's. Returns a function that restarts it.
 *
 * @param {IncomingMessage} request
 */
export function suspendTimeout({ socket }) {
  const { timeout } = socket;
  if (timeout) socket.setTimeout(0);
  return () => void (timeout && socket.setTimeout(timeout));
}

/** Responds with a short text. @param {ServerResponse} response @param {number} status @param {string} reason */
export function reply(response, status, reason) {
  if (response.headersSent) return void response.destroy();
  const room = Buffer.alloc(MAX_REASON_BYTES);
  const body = room.subarray(0, room.write(reason));
  const headers = { 'Content-Type': 'text/plain; charset=utf-8', 'Content-Length': body.length };
  response.writeHead(status, STATUS_CODES[status], headers).end(body);
}

/** Tells the client that the request was not applied. @param {ServerResponse} response @param {string} reason */
export function refuse(response, reason) {
  if (!response.headersSent) response.setHeader('Annulus-Refused', 'unavailable').setHeader('Retry-After', '1');
  reply(response, 503, reason);
}

/** Reports an application's error. @param {ServerResponse} response @param {unknown} error */
export function replyToError(response, error) {
  if (error instanceof HookError) return reply(response, error.status, error.message);
  console.error(error);
  if (response.writableEnded) return;
  if (!response.headersSent) for (const name of response.getHeaderNames()) response.removeHeader(name);
  reply(response, 500, 'the handler failed');
}
