/** Key encoding and hash tags. */

import { types } from 'node:util';

const OPEN = '{'.charCodeAt(0);
const CLOSE = '}'.charCodeAt(0);

/** @param {string | Uint8Array} input @param {string} [what] @returns {Uint8Array} */
export function toBytes(input, what = 'key') {
  if (typeof input === 'string') {
    // Buffer.from would map different keys to the same bytes.
    if (/\p{Surrogate}/u.test(input)) throw new TypeError(`the ${what} has a lone surrogate, which UTF-8 cannot encode`);
    return Buffer.from(input);
  }
  if (!types.isUint8Array(input)) throw new TypeError(`a ${what} is bytes or a string, not ${typeof input}`);
  return input;
}

/** The bytes between the first `{` and the next `}`, or the whole key if there are none. @param {Uint8Array} key */
export function hashTag(key) {
  const start = key.indexOf(OPEN) + 1;
  if (start === 0) return key;
  const end = key.indexOf(CLOSE, start);
  return end > start ? key.subarray(start, end) : key;
}
