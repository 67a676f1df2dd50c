/** Keeps a Redis password on this host, unless TLS protects it and verifies the server. */

import { lookup } from 'node:dns/promises';
import { networkInterfaces } from 'node:os';

import { ExposedPassword } from './redis-errors.js';

/** Whether connections must stay on this host. @param {Required<import('../redis.js').RedisCacheOptions>} options */
export function isConfined({ redis: { password, tls }, insecureSecrets }) {
  const chosen = typeof tls === 'string' ? undefined : tls?.rejectUnauthorized;
  const verifies = chosen ?? process.env.NODE_TLS_REJECT_UNAUTHORIZED !== '0';
  return Boolean(password) && !insecureSecrets && !(tls && verifies);
}

/** Throws `ExposedPassword` unless every address of `host` belongs to this host. @param {string} host @param {number} [family] */
export async function needOwnHost(host, family = 0) {
  const addresses = await lookup(host, { all: true, family });
  if (!addresses.every(({ address }) => isOwn(address))) {
    throw new ExposedPassword(
      'the password would go to another host in plaintext or without verifying the server; ' +
        'set redis.tls with certificate checks, or insecureSecrets on a trusted network',
    );
  }
}

/** @param {string} address */
function isOwn(address) {
  if (address.startsWith('127.') || address === '::1') return true;
  return Object.values(networkInterfaces()).some((entries) => entries?.some((entry) => entry.address === address));
}
