/** The calls to the guard with which a transaction begins. */

import { ShardError } from './errors.js';

/** @import { Session } from './session.js' */

/** @param {Session} session */
export async function hasGuard(session) {
  const { found } = await session.row("SELECT to_regnamespace('annulus') IS NOT NULL AS found");
  return Boolean(found);
}

/** @param {Session} session @param {string} tenant @param {number | null} routed the ring's slot, if there is a ring */
export async function enterTenant(session, tenant, routed) {
  // Entering another slot could fail with AN001, which would be retried until the deadline.
  const { slot } = await session.row(
    'SELECT slot, CASE WHEN slot = coalesce($2::integer, slot) THEN annulus.enter(slot) END FROM annulus.slot($1::text) slot',
    [tenant, routed],
  );
  if (routed !== null && slot !== routed) {
    throw new ShardError('slot-mismatch', `${session.shard} puts tenant ${tenant} in slot ${slot}, but the client routed by slot ${routed}; `
      + "the ring's hash and slot bits, and the modulus option, must match the tables file");
  }
}

/**
 * Fails unless a visit would see exactly the rows of its slots, and returns the database's slot count.
 *
 * @param {Session} session @param {boolean} filtered @param {number | null} ringSlots @returns {Promise<number>}
 */
export async function checkVisit(session, filtered, ringSlots) {
  const { count, enforced } = await session.row('SELECT annulus.slot_count() AS count, annulus.is_enforced() AS enforced');
  if (ringSlots !== null && count !== ringSlots) {
    throw new ShardError('slot-mismatch', `${session.shard} has ${count} slots, but the ring has ${ringSlots}; its slot bits must match the tables file`);
  }
  if (!enforced && !filtered) {
    throw new ShardError('not-enforced', `${session.shard} would show rows of other slots, because it is not enforced or the role bypasses row security; `
      + 'filter with annulus.is_entered(annulus.slot(TENANT_COLUMN)), and set the filtered option');
  }
  return count;
}

/**
 * Enters the first slot and any others that the shard serves, and returns them.
 *
 * @param {Session} session @param {number[]} slots
 * @param {number[]} assigned those of the slots that the ring gives this shard @returns {Promise<number[]>}
 */
export async function enterSlots(session, slots, assigned = slots) {
  // If the first slot has left, this refusal tells the router where it is.
  await session.row('SELECT annulus.enter($1::integer)', [slots[0]]);
  // Until its first activation, a shard with data would enter other shards' slots too.
  const { entered } = await session.row(
    'SELECT annulus.enter_any(CASE WHEN EXISTS (SELECT FROM annulus.standalone) THEN $2::integer[] ELSE $1::integer[] END) AS entered',
    [slots, assigned],
  );
  return entered;
}
