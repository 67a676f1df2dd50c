/** A tenant in the form that the database hashes. */

/** @import { Tenant } from '../../postgres.js' */

// PostgreSQL reads the first form, and prints the second.
const UUID = /^\{?([0-9a-f]{4}-?){8}\}?$/i;
const PRINTED_UUID = /^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$/;

/** @param {Tenant} tenant @param {boolean} textTenants */
export function tenantText(tenant, textTenants) {
  if (typeof tenant === 'bigint' || Number.isSafeInteger(tenant)) return `${tenant}`;
  if (typeof tenant !== 'string') {
    throw new TypeError(`a tenant is a safe integer, a bigint or a string, not ${typeof tenant === 'number' ? tenant : typeof tenant}`);
  }
  if (!textTenants && UUID.test(tenant) && !PRINTED_UUID.test(tenant)) {
    throw new TypeError(`tenant ${tenant} is not in lower case with hyphens, as a uuid column hashes it; convert it, or set textTenants if the column is text`);
  }
  return tenant;
}

/** The non-negative remainder. @param {string} text @param {number} modulus */
export function moduloSlot(text, modulus) {
  if (!/^-?\d+$/.test(text)) throw new TypeError(`with a modulus, a tenant is an integer, not ${JSON.stringify(text)}`);
  return (Number(BigInt(text) % BigInt(modulus)) + modulus) % modulus;
}
