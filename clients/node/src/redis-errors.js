/** The errors of the Redis cache. */

export class CacheError extends Error {
  name = 'CacheError';

  /** @param {import('../redis.js').CacheError['kind']} kind @param {string} message @param {ErrorOptions} [options] */
  constructor(kind, message, options) {
    super(message, options);
    this.kind = kind;
  }
}

/** The connection to the server failed or timed out. */
export class Disconnected extends CacheError {
  /** @param {string} message @param {ErrorOptions} [options] */
  constructor(message, options) {
    super('unavailable', message, options);
  }
}

/** A write was sent and got no reply. It could still arrive, and would then undo a later write. */
export class Unanswered extends Error {}

/** The server is a replica, or has no valid fence of the node. */
export class Unfenced extends Error {}

/** A connection was not opened, because it would have exposed the password. */
export class ExposedPassword extends Error {}

/** Whether Redis itself returned the error. @param {unknown} error @param {string[]} codes Any code, if empty. */
export function isReplyError(error, ...codes) {
  if (!(error instanceof Error) || error.name !== 'ReplyError') return false;
  return codes.length === 0 || codes.some((code) => error.message.startsWith(`${code} `));
}

/** Whether the error is that of an unanswered write. @param {CacheError} error */
export function mayStillApply(error) {
  return error.cause instanceof Unanswered;
}

/** Whether the request must not be repeated. @param {CacheError} error */
export function isFinal(error) {
  return error.kind === 'failed' || mayStillApply(error);
}
