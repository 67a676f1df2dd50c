/** Validation of option objects. */

/** A longer timer would fire at once. */
export const MAX_MS = 2 ** 31 - 1;

/** @param {string} name @param {unknown} value */
export function needMs(name, value) {
  if (typeof value !== 'number' || !(value > 0 && value <= MAX_MS)) {
    throw new RangeError(`${name}: above 0 and at most ${MAX_MS} ms, not ${typeof value === 'string' ? JSON.stringify(value) : value}`);
  }
}

/** @param {string} name @param {number} value */
export function needPositiveInteger(name, value) {
  if (!Number.isSafeInteger(value) || value < 1) throw new RangeError(`${name}: a positive integer, not ${value}`);
}

/**
 * Fills in missing and undefined options, and rejects unknown ones.
 *
 * @template {object} T
 * @param {T} defaults @param {Partial<T>} options @returns {T}
 */
export function withDefaults(defaults, options) {
  if (typeof options !== 'object') throw new TypeError(`options: an object, not ${typeof options}`);
  for (const name of Object.keys(options)) {
    if (!Object.hasOwn(defaults, name)) {
      throw new TypeError(`no option is called ${name}; there are ${Object.keys(defaults).join(', ')}`);
    }
  }
  return { ...defaults, ...Object.fromEntries(Object.entries(options).filter(([, value]) => value !== undefined)) };
}
