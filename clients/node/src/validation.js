/** Rules that snapshots share with the middleware, which must load without any installed package. */

export const MAX_SLOT_BITS = 20;

const NAME = /^[A-Za-z0-9][A-Za-z0-9._-]{0,62}$/;
/** Printable ASCII, no slash in the host; digits as the servers read them, a plus sign included. */
const ENDPOINT = /^[!-.0-~]+:\+?([0-9]+)$/;

/** Whether a ring, node or zone may be called so. @param {unknown} name */
export function nameIsGood(name) {
  return typeof name === 'string' && NAME.test(name);
}

/** host:port with a port from 1 to 65535, at most 255 bytes. @param {unknown} endpoint */
export function endpointIsGood(endpoint) {
  if (typeof endpoint !== 'string' || endpoint.length > 255) return false;
  const port = Number(ENDPOINT.exec(endpoint)?.[1] ?? 0);
  return port >= 1 && port <= 0xffff;
}
