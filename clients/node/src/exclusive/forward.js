/** Forwards a request to its slot's owner, at most once. */

import { request as send } from 'node:http';
import { pipeline } from 'node:stream';

import { parseU64 } from './body.js';
import { addressOf, refuse, reply, urlOf } from './http.js';

/**
 * @import { Agent, IncomingMessage, ServerResponse } from 'node:http'
 * @import { Peer, Version } from './state.js'
 * @typedef {Version & { hops: number }} Stamp
 */

export const MAX_HOPS = 4;
const CONNECT_TIMEOUT_MS = 2_000;
const HOP_BY_HOP = [
  'connection', 'keep-alive', 'proxy-authenticate', 'proxy-authorization', 'proxy-connection', 'te', 'trailer',
  'transfer-encoding', 'upgrade',
];

/** @param {IncomingMessage} request @returns {Stamp} */
export function stampOf({ headers }) {
  return {
    generation: parseU64(headers['annulus-generation']) ?? 0n,
    epoch: parseU64(headers['annulus-epoch']) ?? 0n,
    hops: Number(parseU64(headers['annulus-hops']) ?? 1n),
  };
}

/**
 * @param {IncomingMessage} request @param {ServerResponse} response @param {Peer} owner @param {Stamp} stamp
 * @param {Agent} agent
 */
export function forward(request, response, { node, service }, stamp, agent) {
  response.setHeader('Annulus-Epoch', `${stamp.epoch}`);
  if (service === null) return refuse(response, `the owner ${node} has no service address`);
  const headers = requestHeaders(request, stamp);
  const outgoing = send({ ...addressOf(service), agent, method: request.method, path: urlOf(request), headers });
  const timer = setTimeout(() => outgoing.destroy(), CONNECT_TIMEOUT_MS);
  let sent = false;
  let answered = false;

  outgoing.once('socket', (socket) => {
    const start = () => {
      clearTimeout(timer);
      sent = true;
      request.pipe(outgoing);
    };
    if (socket.connecting) socket.once('connect', start);
    else if (!socket.destroyed) start();
  });
  outgoing.once('response', (incoming) => {
    const { statusCode = 0 } = incoming;
    if (statusCode < 200 || response.headersSent) return void outgoing.destroy();
    answered = true;
    for (const [name, value] of Object.entries(endToEnd(incoming))) {
      if (name !== 'annulus-epoch') response.setHeader(name, value);
    }
    response.writeHead(statusCode).flushHeaders();
    pipeline(incoming, response, () => {});
  });
  // `close` follows every error.
  outgoing.on('error', () => {});
  outgoing.once('close', () => {
    clearTimeout(timer);
    request.unpipe(outgoing).resume();
    if (answered) return;
    if (sent) reply(response, 502, `the owner ${node} did not respond; the request may have been applied`);
    else refuse(response, `the owner ${node} accepts no connection`);
  });
  response.once('close', () => outgoing.destroy());
}

/** @param {IncomingMessage} request @param {Stamp} stamp */
function requestHeaders(request, { generation, epoch, hops }) {
  const headers = endToEnd(request);
  // This server has already sent 100 Continue.
  delete headers.expect;
  // Without its framing, the body of a GET would be read as another request.
  for (const name of ['content-length', 'transfer-encoding', 'host']) {
    const value = request.headers[name];
    if (value !== undefined) headers[name] = value;
  }
  return { ...headers, 'annulus-generation': `${generation}`, 'annulus-epoch': `${epoch}`, 'annulus-hops': `${hops}` };
}

/** @param {IncomingMessage} message @returns {Record<string, string | string[]>} */
function endToEnd({ headers, headersDistinct }) {
  const listed = (headers.connection ?? '').split(',').map((name) => name.trim().toLowerCase());
  const kept = Object.entries(headersDistinct).filter(([name]) => !HOP_BY_HOP.includes(name) && !listed.includes(name));
  return Object.fromEntries(kept.map(([name, values = []]) => [name, values.length === 1 ? values[0] : values]));
}
