/** Mutual TLS for the watch. */

import { X509Certificate, createPrivateKey } from 'node:crypto';
import { readFileSync } from 'node:fs';
import { isIP } from 'node:net';
import { checkServerIdentity, createSecureContext } from 'node:tls';

import * as grpc from '@grpc/grpc-js';

/** @typedef {import('../index.js').TlsFiles} TlsFiles */

/** A server that many clients reconnect to at once needs time for their handshakes. */
export const HANDSHAKE_MS = 5_000;

/**
 * @template T
 * @param {TlsFiles} files @param {keyof TlsFiles} name @param {(pem: Buffer) => T} parse
 */
function load(files, name, parse) {
  let reason = 'not a string';
  if (typeof files[name] === 'string') {
    try {
      const pem = readFileSync(files[name]);
      return { pem, parsed: parse(pem) };
    } catch (error) {
      // The full error would show the value, which may be the key itself.
      reason = /** @type {NodeJS.ErrnoException} */ (error).code ?? 'unreadable';
    }
  }
  const content = name === 'key' ? 'an unencrypted PEM key' : 'a PEM certificate';
  throw new TypeError(`tls.${name}: expected the path of ${content} (${reason})`);
}

/** Reads the files, and throws `TypeError` if they are unusable. @param {TlsFiles} files */
export function secureContext(files) {
  const ca = load(files, 'ca', (pem) => new X509Certificate(pem));
  const cert = load(files, 'cert', (pem) => new X509Certificate(pem));
  const key = load(files, 'key', createPrivateKey);
  if (!cert.parsed.checkPrivateKey(key.parsed)) {
    throw new TypeError(`tls.key: ${files.key} does not match ${files.cert}`);
  }
  if (key.parsed.asymmetricKeyDetails?.namedCurve === 'secp521r1') {
    throw new TypeError('tls.key: the servers do not support P-521; use an ECDSA (P-256, P-384), RSA or Ed25519 key');
  }
  return createSecureContext({
    ca: ca.pem,
    cert: cert.pem,
    key: key.pem,
    minVersion: 'TLSv1.3',
    // Trusts an intermediate in the CA file, as the servers do.
    allowPartialTrustChain: true,
  });
}

/** @param {string} host @param {import('node:tls').PeerCertificate} certificate */
function checkHost(host, certificate) {
  // Node.js would fall back to the common name, which holds the identity's name and not a host.
  return checkServerIdentity(host, { ...certificate, subject: { ...certificate.subject, CN: '' } });
}

/** The other end of one channel. */
export class Peer {
  #revoked;
  /** `ROLE/NAME`, or null without a TLS handshake. @type {string | null} */
  #identity = null;
  #expiresMs = Infinity;

  /** @param {{ has(identity: string): boolean }} revoked */
  constructor(revoked) {
    this.#revoked = revoked;
  }

  /** Records the peer, and returns why it is refused. @param {import('node:tls').PeerCertificate} certificate */
  admit({ subjectaltname = '', valid_to: validTo }) {
    // Node.js escapes commas within a name, so splitting is safe.
    const found = subjectaltname.split(', ').filter((name) => /^URI:"?annulus:\/\//.test(name));
    const match = found.length === 1 ? /^URI:annulus:\/\/((?:server|relay)\/[^?]*)/.exec(found[0]) : null;
    if (match === null) {
      const identity = found.join(', ') || 'no identity';
      return new Error(`wrong role: the certificate is for ${identity}, expected role server or relay`);
    }
    this.#identity = match[1];
    this.#expiresMs = Date.parse(validTo);
    return this.refusal();
  }

  /** An error if the peer is revoked, or its certificate has expired. */
  refusal() {
    const identity = this.#identity;
    if (identity === null) return undefined;
    if (this.#revoked.has(identity)) return new Error(`the peer's identity ${identity} is revoked`);
    return Date.now() > this.#expiresMs ? new Error(`the certificate of ${identity} has expired`) : undefined;
  }
}

/**
 * A channel to a server or relay, with the current credentials.
 *
 * @param {string} endpoint @param {grpc.ChannelOptions} options @param {TlsFiles | null} files
 * @param {Peer} peer
 */
export function openChannel(endpoint, options, files, peer) {
  // Without a scheme, a host named "unix" would be taken for one.
  const target = `dns:${endpoint}`;
  if (files === null) return new grpc.Client(target, grpc.credentials.createInsecure(), options);
  const host = endpoint.replace(/^\[|\]?:\d+$/g, '');
  const credentials = grpc.credentials.createFromSecureContext(secureContext(files), {
    rejectUnauthorized: true,
    checkServerIdentity: (_, certificate) => checkHost(host, certificate) ?? peer.admit(certificate),
  });
  // grpc-js always sends a server name, which must not be an IP address. The check above uses `host`.
  const name = isIP(host) ? { 'grpc.ssl_target_name_override': 'annulus.invalid' } : {};
  return new grpc.Client(target, credentials, { ...options, ...name });
}
