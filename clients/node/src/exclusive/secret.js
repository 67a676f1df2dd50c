/** The secret that hooks and transfers must carry. */

import { createHash, timingSafeEqual } from 'node:crypto';

export const SECRET_HEADER = 'annulus-hook-secret';

/** Digests have equal lengths, as a comparison in constant time needs. @param {string} text */
function digest(text) {
  return createHash('sha256').update(text).digest();
}

export class Secrets {
  #digests;

  constructor() {
    const { ANNULUS_HOOK_SECRET: listed = '', ANNULUS_HOOK_SECRET_OPTIONAL: optional } = process.env;
    const secrets = optional === '1' ? [] : listed.split(',').map((secret) => secret.trim());
    this.#digests = secrets.filter(Boolean).map(digest);
  }

  get areRequired() {
    return this.#digests.length > 0;
  }

  /** @param {string} sent */
  accept(sent) {
    return !this.areRequired || this.#digests.some((one) => timingSafeEqual(one, digest(sent)));
  }
}
