/** Forwards a request to its slot's owner, at most once, so that neither the owner nor the caller sees a difference. */

import { parseU64 } from './body.js';
import { refuse, reply, urlOf } from './http.js';
import { tunnel } from './upgrade.js';

/**
 * @import { IncomingMessage, InformationEvent, OutgoingMessage, ServerResponse } from 'node:http'
 * @import { Peers } from './peers.js'
 * @import { Peer, Version } from './state.js'
 * @typedef {Version & { hops: number }} Stamp
 * @typedef {{ owner: Peer, stamp: Stamp, timeoutMs: number }} Destination `timeoutMs` is 0 for no limit.
 */

export const MAX_HOPS = 4;
const CONNECT_TIMEOUT_MS = 2_000;
const HOP_BY_HOP = [
  'connection', 'keep-alive', 'proxy-authenticate', 'proxy-authorization', 'proxy-connection', 'te', 'transfer-encoding',
  'upgrade',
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
 * @param {IncomingMessage} request @param {ServerResponse} response @param {Destination} destination
 * @param {Peers} peers @param {boolean} isUpgrade
 */
export function forward(request, response, { owner: { node, service }, stamp, timeoutMs }, peers, isUpgrade) {
  response.setHeader('Annulus-Epoch', `${stamp.epoch}`);
  if (service === null) return refuse(response, `the owner ${node} has no service address`);
  const headers = requestHeaders(request, stamp, isUpgrade);
  const outgoing = peers.request(service, { method: request.method, path: urlOf(request), headers });
  let [sent, answered, reason] = [false, false, ''];
  const abort = (/** @type {string} */ why) => {
    reason ||= why;
    if (answered) request.socket.destroy();
    outgoing.destroy();
  };
  const forget = peers.track({ node, isUpgrade, abort });
  const connecting = setTimeout(abort, CONNECT_TIMEOUT_MS, 'timed out');
  const waiting = timeoutMs ? setTimeout(abort, timeoutMs, `no response within ${timeoutMs} ms`) : undefined;

  outgoing.once('socket', (socket) => {
    const start = () => {
      clearTimeout(connecting);
      sent = true;
      if (isUpgrade) outgoing.end();
      else relay(request, outgoing);
    };
    if (socket.connecting) socket.once('encrypted' in socket ? 'secureConnect' : 'connect', start);
    else if (!socket.destroyed) start();
  });
  outgoing.on('information', (interim) => {
    // This server has already sent 100 Continue.
    if (interim.statusCode > 101 && request.httpVersion === '1.1') response.socket?.write(headOf(interim), 'latin1');
  });
  outgoing.once('response', (incoming) => {
    const { statusCode = 0, statusMessage } = incoming;
    if (statusCode < 200 || response.headersSent) return void outgoing.destroy();
    answered = true;
    clearTimeout(waiting);
    // The owner's outer middleware has set the same fields as this one's.
    for (const name of response.getHeaderNames()) if (name !== 'annulus-epoch') response.removeHeader(name);
    const hasBody = request.method !== 'HEAD' && statusCode !== 204 && statusCode !== 304;
    for (const [name, value] of Object.entries(endToEnd(incoming, hasBody && request.httpVersion === '1.1'))) {
      if (name !== 'annulus-epoch') response.setHeader(name, value);
    }
    response.writeHead(statusCode, statusMessage).flushHeaders();
    incoming.once('error', () => response.destroy());
    relay(incoming, response);
    // Earlier middleware that compresses would otherwise hold back a stream's events.
    incoming.on('data', () => Reflect.get(response, 'flush')?.call(response));
  });
  if (isUpgrade) {
    outgoing.once('upgrade', (incoming, socket, rest) => {
      answered = true;
      response.detachSocket(request.socket);
      if (request.socket.destroyed) return void socket.destroy();
      request.socket.write(Buffer.concat([Buffer.from(headOf(incoming), 'latin1'), rest]));
      tunnel(request.socket, socket);
    });
  }
  outgoing.on('error', (error) => (reason ||= error.message));
  // This follows every error.
  outgoing.once('close', () => {
    clearTimeout(connecting);
    clearTimeout(waiting);
    request.unpipe(outgoing).resume();
    if (answered) return;
    if (sent) reply(response, 502, `the owner ${node} did not respond (${reason}); the request may have been applied`);
    else refuse(response, `the owner ${node} accepts no connection: ${reason}`);
  });
  (isUpgrade ? request.socket : response).once('close', () => {
    forget();
    outgoing.destroy();
  });
}

/** Copies a body and its trailers. @param {IncomingMessage} from @param {OutgoingMessage} to */
function relay(from, to) {
  from.pipe(to, { end: false });
  from.once('end', () => {
    to.addTrailers(pairsOf(from.rawTrailers));
    to.end();
  });
}

/** @param {string[]} raw @returns {[string, string][]} */
function pairsOf(raw) {
  return raw.flatMap((name, at) => (at % 2 ? [] : [/** @type {[string, string]} */ ([name, raw[at + 1]])]));
}

/** @param {IncomingMessage | InformationEvent} response */
function headOf({ statusCode, statusMessage, rawHeaders }) {
  const lines = pairsOf(rawHeaders).map(([name, value]) => `${name}: ${value}`);
  return [`HTTP/1.1 ${statusCode} ${statusMessage}`, ...lines, '', ''].join('\r\n');
}

/** @param {IncomingMessage} request @param {Stamp} stamp @param {boolean} isUpgrade */
function requestHeaders(request, { generation, epoch, hops }, isUpgrade) {
  const headers = endToEnd(request, true);
  const { te = '', upgrade = '' } = request.headers;
  // This server has already sent 100 Continue.
  delete headers.expect;
  // Without its framing, the body of a GET would be read as another request.
  for (const name of ['content-length', 'transfer-encoding', 'host']) {
    const value = request.headers[name];
    if (value !== undefined) headers[name] = value;
  }
  if (/\btrailers\b/i.test(`${te}`)) headers.te = 'trailers';
  if (isUpgrade) Object.assign(headers, { connection: 'Upgrade', upgrade });
  // Named last, so that an owner that trusts its peers does not believe what the caller claimed.
  const caller = request.socket.remoteAddress?.replace(/^::ffff:(?=\d+\.)/, '') ?? 'unknown';
  headers['x-forwarded-for'] = [headers['x-forwarded-for'] ?? [], caller].flat().join(', ');
  headers.forwarded &&= [headers.forwarded, caller.includes(':') ? `for="[${caller}]"` : `for=${caller}`].flat().join(', ');
  return { ...headers, 'annulus-generation': `${generation}`, 'annulus-epoch': `${epoch}`, 'annulus-hops': `${hops}` };
}

/**
 * @param {IncomingMessage} message @param {boolean} mayBeChunked Node.js throws if other messages announce trailers.
 * @returns {Record<string, string | string[]>}
 */
function endToEnd({ headers, headersDistinct }, mayBeChunked) {
  const dropped = [...HOP_BY_HOP, ...(headers.connection ?? '').split(',').map((name) => name.trim().toLowerCase())];
  if (!mayBeChunked || !headers['transfer-encoding']) dropped.push('trailer');
  const kept = Object.entries(headersDistinct).filter(([name]) => !dropped.includes(name));
  return Object.fromEntries(kept.map(([name, values = []]) => [name, values.length === 1 ? values[0] : values]));
}
