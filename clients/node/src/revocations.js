/**
 * The revoked identities of a cluster, in memory and in the cache directory.
 *
 * Clients in other languages share the file `CLUSTER.revocations`: a SHA-256, and then a `ServerList`. They replace it
 * under a file lock, which Node.js cannot take. This client therefore only reads that file, and writes each list to
 * `CLUSTER.revocations.HISTORY-VERSION`, so that an older list never replaces a newer one.
 */

import { createHash, randomUUID } from 'node:crypto';
import { readFileSync, readdirSync } from 'node:fs';
import { mkdir, open, rename, rm, writeFile } from 'node:fs/promises';
import { basename, dirname, join } from 'node:path';

import { SERVER_LIST } from './messages.js';

/** @typedef {{ identities: string[], history: bigint, version: bigint }} List */

const CHECKSUM_BYTES = 32;

/** @param {Uint8Array} bytes */
const sha256 = (bytes) => createHash('sha256').update(bytes).digest();
/** @param {List | null} list */
const order = (list) => (list === null ? -1n : (list.history << 64n) | list.version);

/** The newest list that a server has sent, or that any client has saved. */
export class Revocations {
  #directory;
  #clusterId = '';
  /** @type {List | null} */
  #list = null;
  #unsaved = false;
  #warned = false;

  /** @param {string | null} directory */
  constructor(directory) {
    this.#directory = directory;
  }

  /** Whether `ROLE/NAME` is revoked. @param {string} identity */
  has(identity) {
    return this.#list?.identities.includes(identity) ?? false;
  }

  /**
   * Adopts the newest of the known list, the cluster's saved one and `revoked`. Call `save` next.
   *
   * @param {string} clusterId @param {List | null} [revoked]
   */
  learn(clusterId, revoked = null) {
    if (clusterId !== this.#clusterId) this.#list = null;
    this.#clusterId = clusterId;
    const saved = this.#read();
    for (const list of [saved, revoked]) if (order(list) > order(this.#list)) this.#list = list;
    this.#unsaved = order(this.#list) > order(saved);
  }

  /** Writes the list if the file is older. After a failure, the next call retries. */
  async save() {
    const [shared, list] = [this.#path(), this.#list];
    if (!this.#unsaved || shared === null || list === null) return;
    const path = `${shared}.${list.history}-${list.version}`;
    try {
      if (order(list) > order(this.#read())) {
        const body = SERVER_LIST.encode({ clusterId: Buffer.from(this.#clusterId, 'hex'), revocations: list });
        await replace(path, Buffer.concat([sha256(body), body]));
        const older = versionsOf(shared).filter((file) => file.order < order(list));
        await Promise.allSettled(older.map((file) => rm(file.path)));
      }
      this.#unsaved = this.#list !== list;
      this.#warned = false;
    } catch (error) {
      this.#warn(`cannot save the revocations in ${path}: ${error}`);
      // An empty file tells a later start that the list is lost, even on a full disk.
      await writeFile(path, '', { flag: 'wx' }).catch(() => {});
    }
  }

  #path() {
    if (this.#directory === null || this.#clusterId === '') return null;
    return join(this.#directory, `${this.#clusterId}.revocations`);
  }

  /** @returns {List | null} */
  #read() {
    const shared = this.#path();
    if (shared === null) return null;
    const namesOf = () => versionsOf(shared).map(({ path }) => path);
    for (let paths = namesOf(); ; ) {
      const lists = [shared, ...paths].map((path) => this.#readFile(path));
      // Another client may have replaced a file with a newer one meanwhile.
      const now = namesOf();
      if (now.every((path) => paths.includes(path))) return lists.reduce((a, b) => (order(b) > order(a) ? b : a));
      paths = now;
    }
  }

  /** @param {string} path @returns {List | null} */
  #readFile(path) {
    try {
      const bytes = readFileSync(path);
      const body = bytes.subarray(CHECKSUM_BYTES);
      if (!sha256(body).equals(bytes.subarray(0, CHECKSUM_BYTES))) throw new Error('wrong checksum');
      return SERVER_LIST.decode(body).revocations;
    } catch (error) {
      const isMissing = /** @type {NodeJS.ErrnoException} */ (error).code === 'ENOENT';
      if (!isMissing) this.#warn(`cannot read the saved revocations in ${path}: ${error}`);
      return null;
    }
  }

  /** @param {string} text */
  #warn(text) {
    if (!this.#warned) process.emitWarning(text, 'AnnulusWarning');
    this.#warned = true;
  }
}

/** The files that Node.js clients have written beside the shared one. @param {string} shared */
function versionsOf(shared) {
  /** @type {string[]} */
  let names = [];
  try {
    names = readdirSync(dirname(shared));
  } catch {
    // Reading the shared file reports an unusable directory.
  }
  return names.flatMap((name) => {
    const [, stem, history, version] = /^(.*)\.(\d+)-(\d+)$/.exec(name) ?? [];
    if (stem !== basename(shared)) return [];
    return [{ path: join(dirname(shared), name), order: order({ identities: [], history: BigInt(history), version: BigInt(version) }) }];
  });
}

/** Replaces the file atomically and durably. @param {string} path @param {Uint8Array} bytes */
async function replace(path, bytes) {
  await mkdir(dirname(path), { recursive: true });
  const temporary = `${path}.${randomUUID()}.tmp`;
  try {
    await writeFile(temporary, bytes);
    await sync(temporary);
    await rename(temporary, path);
  } finally {
    await rm(temporary, { force: true });
  }
  await sync(dirname(path));
}

/** @param {string} path */
async function sync(path) {
  const file = await open(path, 'r');
  try {
    await file.sync();
  } finally {
    await file.close();
  }
}
