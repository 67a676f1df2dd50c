/** Keeps a password from crossing hosts in plaintext, unless the user chose that. */

import { existsSync } from 'node:fs';
import { Socket } from 'node:net';
import { homedir } from 'node:os';
import { join } from 'node:path';

import pg from 'pg';

import { ShardError } from './errors.js';

const LOOPBACK = /^(::1$|(::ffff:)?127\.)/;

/**
 * Returns `config`, with a socket that refuses other hosts if there is a password but no choice about TLS.
 *
 * @param {pg.PoolConfig} config @param {string} shard its name in messages @returns {pg.PoolConfig}
 */
export function protectPassword(config, shard) {
  if (choosesTransport(config) || !hasPassword(config)) return config;
  // This listener precedes the driver's, which begins the login.
  const stream = () => {
    const socket = new Socket();
    return socket.once('connect', () => {
      if (socket.remoteAddress === socket.localAddress || LOOPBACK.test(socket.remoteAddress ?? '')) return;
      const message = `${shard} is on another host, and would get the password in plaintext: set ssl in the pool's options, or set insecureSecrets`;
      socket.destroy(new ShardError('insecure-secrets', message));
    });
  };
  return { ...config, stream };
}

/** @param {pg.PoolConfig} config */
function choosesTransport({ ssl, stream, connectionString = '' }) {
  return ssl !== undefined || Boolean(stream ?? (pg.defaults.ssl || process.env.PGSSLMODE)) || /[?&]ssl\w*=/.test(connectionString);
}

/** @param {pg.PoolConfig} config */
function hasPassword(config) {
  return Boolean(new pg.Client(config).password) || existsSync(process.env.PGPASSFILE ?? join(homedir(), '.pgpass'));
}
