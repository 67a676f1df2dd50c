/** Routes reads, with failover to the next replica. */

import { COPYING } from './messages.js';
import { Disconnected, isFinal } from './redis-errors.js';
import { BATCH_KEYS, groupBy } from './redis-ring.js';

/**
 * @import { Member } from '../index.js'
 * @import { CacheError } from './redis-errors.js'
 * @import { Entry } from './redis-fence.js'
 * @import { Attempt, Ring } from './redis-ring.js'
 */
/**
 * @typedef {Entry & { index: number, candidates: Member[], unready: boolean, error?: CacheError }} Read
 * @typedef {Map<number, Buffer | null>} Values By index of the key.
 */

/** @param {Ring} ring @param {Buffer[]} keys */
export async function readAll(ring, keys) {
  /** @type {Values} */
  const values = new Map();
  for (let attempt = ring.firstAttempt(); ; ) {
    const reads = keys.flatMap((key, index) => {
      if (values.has(index)) return [];
      const { slot, owner, toTry } = attempt.table.lookup(key);
      // Writers skip a replica that is down, but never the owner.
      return { key, slot, index, candidates: toTry.filter((member) => member.up || member === owner), unready: false };
    });
    const error = await read(ring, attempt, reads, values);
    if (!error) return keys.map((_, index) => values.get(index) ?? null);
    attempt = await ring.nextAttempt(attempt, error);
  }
}

/**
 * Sends each read to its next candidate and fills `values`. Returns an error if some must start over.
 *
 * @param {Ring} ring @param {Attempt} attempt @param {Read[]} reads @param {Values} values
 * @returns {Promise<CacheError | undefined>}
 */
async function read(ring, attempt, reads, values) {
  const groups = groupBy(reads, ({ candidates }) => candidates.splice(0, 1));
  const outcomes = groups.map(async ([member, group]) => {
    for (let start = 0; start < group.length; start += BATCH_KEYS) {
      const batch = group.slice(start, start + BATCH_KEYS);
      const { results, error } = await ring.server(member).read(attempt, member, batch);
      if (error) {
        const unresolved = await failOver(ring, attempt, member, batch, values, error);
        if (unresolved) return unresolved;
      } else {
        batch.forEach(({ index }, at) => values.set(index, results[at]));
        probe(ring, attempt, batch.filter((_, at) => results[at] !== null));
      }
    }
    return undefined;
  });
  return (await Promise.all(outcomes)).find(Boolean);
}

/**
 * Continues `read` after a server failed. A key without further candidates misses if a server was unready, or if all
 * of its servers are known to be dead.
 *
 * @param {Ring} ring @param {Attempt} attempt @param {Member} member @param {Read[]} reads @param {Values} values
 * @param {CacheError} error
 */
async function failOver(ring, attempt, member, reads, values, error) {
  if (isFinal(error)) throw error;
  if (error.kind === 'stale') return error;
  const isMiss = error instanceof Disconnected && (!member.up || ring.missOnFailure);
  for (const failed of reads) {
    failed.unready ||= error.kind === 'unready';
    if (!isMiss) failed.error = error;
  }
  const exhausted = reads.filter(({ candidates }) => candidates.length === 0);
  if (exhausted.length > 0) {
    await ring.client.refresh(attempt.table, 0);
    if (ring.client.table() !== attempt.table) return error;
    const failed = exhausted.find((read) => read.error && !read.unready);
    if (failed) throw failed.error;
  }
  return read(ring, attempt, reads, values);
}

/**
 * Lets incoming replicas measure their hit ratio, in the background.
 *
 * @param {Ring} ring @param {Attempt} attempt @param {Entry[]} hits
 */
function probe(ring, attempt, hits) {
  const { table } = attempt;
  if (table.snapshot.transition?.step !== COPYING) return;
  const groups = groupBy(hits, ({ slot }) =>
    table.writeSetOf(slot).filter((member) => member.up && !table.nodesOf(slot).includes(member)),
  );
  void Promise.allSettled(
    groups.map(async ([member, entries]) => ring.server(member).run(attempt, member, [{ op: 'probe', entries, args: [] }], false)),
  );
}
