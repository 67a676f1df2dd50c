/**
 * Lists of handles as bits: fixed width, most significant bit first, missing = all ones.
 *
 * Unpacked, a table is one flat `Uint16Array`: rf handles per list, padded with `NONE`.
 */

/** Pads a list that is shorter than rf; never a member's handle. */
export const NONE = 0xffff;

/** Why packed handles were refused. */
export class Damage extends Error {
  constructor(message) {
    super(message);
    this.name = 'Damage';
  }
}

/**
 * The handles of `lists` lists, rf of them each; throws `Damage`. Both factors are bounded by the caller.
 *
 * @param {Buffer} bytes @param {number} bits @param {number} rf @param {number} lists
 */
export function unpack(bytes, bits, rf, lists) {
  if (bits < 1 || bits > 16) throw new Damage('handles of a width outside 1 to 16 bits');
  const count = lists * rf;
  if (bytes.length !== Math.ceil((count * bits) / 8)) {
    throw new Damage('not as many bytes as its handles take');
  }
  const spare = bytes.length * 8 - count * bits;
  if (spare && bytes[bytes.length - 1] & ((1 << spare) - 1)) {
    throw new Damage('bits set behind the last handle');
  }
  const missing = (1 << bits) - 1;
  const flat = new Uint16Array(count);
  // Bits that were read and not used yet, right-aligned: below 16 before a byte is added.
  let pending = 0, held = 0, next = 0;
  for (let at = 0; at < count; at++) {
    for (; held < bits; held += 8) pending = ((pending << 8) | bytes[next++]) & 0xffffff;
    held -= bits;
    const handle = (pending >>> held) & missing;
    flat[at] = handle === missing ? NONE : handle;
    if (flat[at] !== NONE && at % rf !== 0 && flat[at - 1] === NONE) {
      throw new Damage('a missing handle before a present one');
    }
  }
  return flat;
}

/**
 * Padded lists as bits. The width follows from these lists alone: the smallest that holds the highest
 * handle and leaves all ones free.
 *
 * @param {Uint16Array} flat
 */
export function pack(flat) {
  let highest = -1;
  for (let at = 0; at < flat.length; at++) if (flat[at] !== NONE && flat[at] > highest) highest = flat[at];
  const bits = Math.max(1, 32 - Math.clz32(highest + 1));
  const missing = (1 << bits) - 1;
  const handles = Buffer.alloc(Math.ceil((flat.length * bits) / 8));
  let pending = 0, held = 0, next = 0;
  for (let at = 0; at < flat.length; at++) {
    pending = ((pending << bits) | (flat[at] === NONE ? missing : flat[at])) & 0xffffff;
    held += bits;
    for (; held >= 8; next++) {
      held -= 8;
      handles[next] = pending >>> held;
    }
  }
  if (held) handles[next] = pending << (8 - held);
  return { bits, handles };
}
