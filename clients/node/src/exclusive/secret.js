/** The secret that hooks and transfers must carry. */

import { createHash, timingSafeEqual } from 'node:crypto';

/** @import { Socket } from 'node:net' */

export const SECRET_HEADER = 'annulus-hook-secret';
export const PLAINTEXT = 'the hook secret would go to another host in plaintext; use TLS between services, or set ANNULUS_INSECURE_SECRETS=1';
const MISSING = 'this service has no hook secret; give the sidecars and the services the same ANNULUS_HOOK_SECRET, '
  + 'or set ANNULUS_HOOK_SECRET_OPTIONAL=1 to let any caller read and delete its state';
const WRONG = 'the hook secret is missing or wrong; give the sidecars and the services the same ANNULUS_HOOK_SECRET';

/** Digests have equal lengths, as a comparison in constant time needs. @param {string} text */
function digest(text) {
  return createHash('sha256').update(text).digest();
}

/** Whether a connection stays on this host or pod. The kernel reaches its own address from that same address. @param {Socket} socket */
export function isLocal({ localAddress, remoteAddress = '' }) {
  return remoteAddress === localAddress || /^(::ffff:)?127\./.test(remoteAddress);
}

export class Secrets {
  #digests;

  /** @param {boolean} hasTls */
  constructor(hasTls) {
    const { env } = process;
    const listed = (env.ANNULUS_HOOK_SECRET ?? '').split(',').map((secret) => secret.trim());
    this.#digests = listed.filter(Boolean).map(digest);
    this.areRequired = env.ANNULUS_HOOK_SECRET_OPTIONAL !== '1';
    /** Whether transfers may carry a secret only within this host. */
    this.areLocalOnly = !hasTls && env.ANNULUS_INSECURE_SECRETS !== '1';
  }

  /** Why a hook with this secret may not run, or null if it may. @param {string} sent */
  refusal(sent) {
    if (!this.areRequired || this.#digests.some((one) => timingSafeEqual(one, digest(sent)))) return null;
    return this.#digests.length === 0 ? MISSING : WRONG;
  }
}
