/** The adapter's errors, and which failures of an opening are worth a retry. */

import pg from 'pg';

import { CallError, MovedError } from '../router.js';

/** @import { ShardErrorCode } from '../../postgres.js' */

const STANDBY_STATES = new Set([
  '55000', // A standby refuses annulus.enter.
  '0A000', // A standby refuses SERIALIZABLE.
]);
const TRANSIENT_STATES = new Set([
  ...STANDBY_STATES,
  '40001', // The slot changed after the snapshot.
  '55P03', // lock_timeout ended the wait for a fence.
  '57014', // So did statement_timeout.
  '53300', // The server has too many connections.
  '57P01', // It is shutting down.
  '57P02', // It has crashed.
  '57P03', // It is starting.
  '57P05', // It has closed an idle session.
]);
const MISSING_SCHEMA = '3F000';
const MISSING_FUNCTION = '42883';
const NETWORK_CODES = new Set([
  'EADDRNOTAVAIL', 'EAI_AGAIN', 'ECONNABORTED', 'ECONNREFUSED', 'ECONNRESET', 'EHOSTDOWN', 'EHOSTUNREACH',
  'ENETDOWN', 'ENETUNREACH', 'ENOTFOUND', 'EPIPE', 'ETIMEDOUT',
]);
/** node-postgres gives these errors neither a type nor a code. */
const INTERRUPTED_CONNECT = /^(Connection terminated|timeout )/;

export class ShardError extends Error {
  name = 'ShardError';

  /** @param {ShardErrorCode} code @param {string} message @param {ErrorOptions} [options] */
  constructor(code, message, options) {
    super(message, options);
    this.code = code;
  }
}

export const closedError = () => new ShardError('closed', 'the shards have been closed');

/**
 * Returns a `CallError` if another attempt to connect may succeed, and otherwise `cause`.
 *
 * @param {NodeJS.ErrnoException} cause @param {boolean} hasConnected whether the pool has ever logged in
 */
export function connectFailure(cause, hasConnected) {
  // PgBouncer reports both a wrong password and an unreachable server as 08P01.
  if (cause.code === '08P01' && !hasConnected) return cause;
  const isTransient = cause instanceof pg.DatabaseError
    ? isTransientState(cause)
    : NETWORK_CODES.has(cause.code ?? '') || INTERRUPTED_CONNECT.test(cause.message);
  return isTransient ? new CallError('unavailable', { cause }) : cause;
}

/**
 * The same for BEGIN and the guard's functions.
 *
 * @param {unknown} cause @param {string} shard
 */
export function enterFailure(cause, shard) {
  if (cause instanceof ShardError) return cause;
  if (!(cause instanceof pg.DatabaseError) || isTransientState(cause)) return new CallError('unavailable', { cause });
  switch (cause.code) {
    case 'AN001': {
      // Without the address, the router follows the hint only to a member of the verified snapshot.
      const { epoch, node } = JSON.parse(cause.detail ?? '{}');
      return new MovedError({ epoch, node, cause });
    }
    case 'AN002':
      return new CallError('sealed', { cause });
    case MISSING_SCHEMA:
    case MISSING_FUNCTION:
      return new ShardError('no-guard', `the guard of ${shard} is missing or too old (${cause.message}); run \`annulus postgres install\``, { cause });
    default:
      return cause;
  }
}

/** @param {unknown} error */
export function isFromStandby(error) {
  return error instanceof pg.DatabaseError && STANDBY_STATES.has(error.code ?? '');
}

/** @param {pg.DatabaseError} error */
function isTransientState({ code = '' }) {
  return TRANSIENT_STATES.has(code) || code.startsWith('08');
}
