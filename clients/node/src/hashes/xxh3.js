/**
 * XXH3 with 64 bits and its own seed (Yann Collet, xxHash 0.8, 2020; doc/xxhash_spec.md).
 *
 * Not a library, because a call into a native addon or WebAssembly costs more than the lookup of a short key.
 */

import { U64, read32, swap32 } from './u64.js';

const SECRET = Uint8Array.from(
  Buffer.from(
      'b8fe6c3923a44bbe7c01812cf721ad1cded46de9839097db7240a4a4b7b3671f' +
      'cb79e64eccc0e578825ad07dccff7221b8084674f743248ee03590e6813a264c' +
      '3c2852bb91c300cb88d0658b1b532ea371644897a20df94e3819ef46a9deacd8' +
      'a8fa763fe39c343ff9dcbbc7c70b4f1d8a51e04bcdb45931c89f7ec9d9787364' +
      'eac5ac8334d3ebc3c581a0fffa1363eb170ddd51b7f0da49d316552629d4689e' +
      '2b16be587d47a1fc8ff8b8d17ad031ce45cb3a8f95160428afd7fbcabb4b407e',
    'hex',
  ),
);

const P32_1 = 0x9e3779b1n, P32_2 = 0x85ebca77n, P32_3 = 0xc2b2ae3dn;
const P64_1 = 0x9e3779b185ebca87n, P64_2 = 0xc2b2ae3d27d4eb4fn, P64_3 = 0x165667b19e3779f9n;
const P64_4 = 0x85ebca77c2b2ae63n, P64_5 = 0x27d4eb2f165667c5n;
const START = [P32_3, P64_1, P64_2, P64_3, P64_4, P32_2, P64_5, P32_1].map((value) => new U64(value));

const PRIME_1 = new U64(P32_1);
const PRIME64_1 = new U64(P64_1);
const PRIME64_2 = new U64(P64_2);
const PRIME64_3 = new U64(P64_3);
const MX1 = new U64(0x165667919e3779f9n);
const MX2 = new U64(0x9fb21c651e98df25n);

const avalanche = (h) => h.xorShift(37).mul(MX1).xorShift(32);
const avalanche64 = (h) => h.xorShift(33).mul(PRIME64_2).xorShift(29).mul(PRIME64_3).xorShift(32);

/** @param {Uint8Array} bytes */
const word64 = (bytes, at) => new DataView(bytes.buffer).getBigUint64(at, true);
const secret = (at) => word64(SECRET, at);
const words = (bytes, at, count) =>
  Array.from({ length: count }, (_, word) => new U64(word64(bytes, at + 8 * word)));

/** The secret under a seed: added to every even word, taken from every odd one. */
function seededSecret(seed) {
  const bytes = SECRET.slice();
  const view = new DataView(bytes.buffer);
  for (let at = 0; at < bytes.length; at += 16) {
    view.setBigUint64(at, secret(at) + seed, true);
    view.setBigUint64(at + 8, secret(at + 8) - seed, true);
  }
  return bytes;
}

/** What hangs on the seed alone is made once. @param {bigint} seed */
export function xxh3(seed) {
  const own = seededSecret(seed);
  // Of up to 16 bytes.
  const none = new U64(seed ^ secret(56) ^ secret(64));
  const upTo3 = new U64(((secret(0) ^ (secret(0) >> 32n)) & 0xffffffffn) + seed);
  const swapped = BigInt(swap32(Number(seed & 0xffffffffn)) >>> 0) << 32n;
  const upTo8 = new U64((secret(8) ^ secret(16)) - (seed ^ swapped));
  const upTo16 = [new U64((secret(24) ^ secret(32)) + seed), new U64((secret(40) ^ secret(48)) - seed)];
  // Of up to 240: pairs of words at every sixteenth byte, then at three bytes behind each, and the last.
  const even = words(own, 0, SECRET.length / 8);
  const odd = [3, 19, 35, 51, 67, 83, 99, 115, 136 - 17].flatMap((at) => [
    new U64(secret(at) + seed),
    new U64(secret(at + 8) - seed),
  ]);
  // Beyond: the seeded secret itself.
  const scramble = words(own, 192 - 64, 8);
  const last = words(own, 192 - 64 - 7, 8);
  const merge = words(own, 11, 8);

  const [h, total, low, high, spare] = Array.from({ length: 5 }, () => new U64());
  const lanes = START.map(() => new U64());

  function short(key) {
    const size = key.length;
    if (size > 8) {
      low.read(key, 0).xor(upTo16[0]);
      high.read(key, size - 8).xor(upTo16[1]);
      h.set(0, size).add(spare.copy(low).swapBytes()).add(high).add(low.fold(high));
      return avalanche(h);
    }
    if (size >= 4) {
      h.set(read32(key, 0), read32(key, size - 4)).xor(upTo8);
      low.copy(h).rotl(49);
      high.copy(h).rotl(24);
      h.xor(low).xor(high).mul(MX2);
      // h ^= (h >> 35) + size: below 2^29 + 8, so it stays in the low word.
      h.lo ^= (h.hi >>> 3) + size;
      return h.mul(MX2).xorShift(28);
    }
    if (size) {
      h.set(0, (key[0] << 16) | (key[size >> 1] << 24) | key[size - 1] | (size << 8));
      return avalanche64(h.xor(upTo3));
    }
    return avalanche64(h.copy(none));
  }

  /** Adds 16 bytes, under two words of the secret. */
  function mix16(key, at, secrets, word) {
    low.read(key, at).xor(secrets[word]);
    high.read(key, at + 8).xor(secrets[word + 1]);
    total.add(low.fold(high));
  }

  function middle(key) {
    const size = key.length;
    total.set(0, size).mul(PRIME64_1);
    if (size <= 128) {
      for (let at = (size - 1) >> 5; at >= 0; at--) {
        mix16(key, 16 * at, even, 4 * at);
        mix16(key, size - 16 * (at + 1), even, 4 * at + 2);
      }
      return avalanche(total);
    }
    for (let at = 0; at < 8; at++) mix16(key, 16 * at, even, 2 * at);
    avalanche(total);
    for (let at = 8; at < size >> 4; at++) mix16(key, 16 * at, odd, 2 * (at - 8));
    mix16(key, size - 16, odd, 16);
    return avalanche(total);
  }

  function accumulate(key, at, secrets, word) {
    for (let lane = 0; lane < 8; lane++) {
      low.read(key, at + 8 * lane);
      lanes[lane ^ 1].add(low);
      lanes[lane].add(low.xor(secrets[word + lane]).mulWords());
    }
  }

  function long(key) {
    for (let lane = 0; lane < 8; lane++) lanes[lane].copy(START[lane]);
    const size = key.length;
    // 16 stripes of 64 bytes use the secret up, 8 bytes further on each; then lanes are scrambled.
    const blocks = Math.floor((size - 1) / 1_024);
    for (let block = 0; block < blocks; block++) {
      for (let stripe = 0; stripe < 16; stripe++) {
        accumulate(key, block * 1_024 + stripe * 64, even, stripe);
      }
      for (let lane = 0; lane < 8; lane++) lanes[lane].xorShift(47).xor(scramble[lane]).mul(PRIME_1);
    }
    const stripes = Math.floor((size - 1 - blocks * 1_024) / 64);
    for (let stripe = 0; stripe < stripes; stripe++) {
      accumulate(key, blocks * 1_024 + stripe * 64, even, stripe);
    }
    accumulate(key, size - 64, last, 0);
    total.set(Math.floor(size / 0x100000000), size).mul(PRIME64_1);
    for (let lane = 0; lane < 8; lane += 2) {
      low.copy(lanes[lane]).xor(merge[lane]);
      high.copy(lanes[lane + 1]).xor(merge[lane + 1]);
      total.add(low.fold(high));
    }
    return avalanche(total);
  }

  return (key) => {
    if (key.length <= 16) return short(key);
    return key.length <= 240 ? middle(key) : long(key);
  };
}
