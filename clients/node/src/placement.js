/** A snapshot's strategy, tokens and buckets. Routing never decodes them. */

import { Refused } from './refused.js';
import { lowerBound } from './search.js';
import { Codec, Malformed } from './wire.js';

/**
 * @typedef {import('../index.js').Placement} Placement
 * @typedef {import('../index.js').Token} Token
 */

const HEADER = new Codec('SnapshotHeader');
const MEMBER = new Codec('MemberSection');

/**
 * Decodes verified sections; throws `Refused`. O(members + tokens).
 *
 * @param {Buffer} header @param {Buffer[]} members @returns {Placement}
 */
export function decodePlacement(header, members) {
  try {
    const { strategy, tokenCount } = HEADER.decode(header);
    const tokens = new Map();
    const buckets = new Map();
    for (const section of members) {
      /** @type {{ nodeId: string, tokens: bigint[], bucket: number | null }} */
      const { nodeId, tokens: own, bucket } = MEMBER.decode(section);
      if (own.some((token, at) => at > 0 && token < own[at - 1])) {
        throw new Malformed(`tokens of ${nodeId} are out of order`);
      }
      if (own.length > 0) tokens.set(nodeId, Object.freeze(own));
      if (bucket !== null) buckets.set(nodeId, bucket);
    }
    return Object.freeze({ strategy: strategy || 'slots', tokenCount, tokens, buckets });
  } catch (error) {
    if (error instanceof Malformed) throw new Refused('malformed', error.message);
    throw error;
  }
}

/**
 * The first token at or after `start`, wrapping around. Ties go to the first node ID.
 *
 * @param {Placement} placement @param {bigint} start @returns {Token | null}
 */
export function nextToken(placement, start) {
  let nearest = null;
  let shortest = 1n << 64n;
  for (const [nodeId, tokens] of placement.tokens) {
    const token = tokens[lowerBound(tokens, start) % tokens.length];
    const distance = BigInt.asUintN(64, token - start);
    if (distance < shortest) {
      nearest = { token, nodeId };
      shortest = distance;
    }
  }
  return nearest;
}
