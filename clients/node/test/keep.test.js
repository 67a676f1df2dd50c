/** A start without a control plane, and what a caller may say. */

import assert from 'node:assert/strict';
import { readFile, readdir, utimes, writeFile } from 'node:fs/promises';
import { join } from 'node:path';
import { test } from 'node:test';

import { Client, NoSnapshot, Refused, Stale } from '../src/index.js';
import { Keep } from '../src/keep.js';
import { NOBODY, bent, fixture, folderOf, opened } from './common.js';

const KEY = Buffer.from('a');

async function setUp(t) {
  const folder = await folderOf(t);
  const keep = new Keep(join(folder, 'deep', 'down'), 'orders');
  const first = await fixture();
  const second = bent(first, { epoch: 8n, previousChecksum: first.checksum });
  const client = (options) => {
    const made = new Client(NOBODY, 'orders', { directory: keep.directory, ...options });
    t.after(() => made.close());
    return made;
  };
  return { keep, first, second, client };
}

test('the newest file is used, and a damaged one gives way to the one before', async (t) => {
  const { keep, first, second, client } = await setUp(t);
  assert.throws(() => client().lookup(KEY), NoSnapshot);
  await keep.store(first);
  await keep.store(second);
  assert.equal(client().lookup(KEY).epoch, 8n);

  const bytes = await readFile(keep.newest);
  bytes[bytes.length - 1] ^= 1;
  await writeFile(keep.newest, bytes);
  const after = client();
  assert.equal(after.lookup(KEY).epoch, 7n);
  assert.deepEqual(after.status().refused, { checksum: 1 });
  assert.equal(after.status().source, 'disk');
  // The previous is not lost by the next store, and nothing temporary stays.
  await keep.store(second);
  const left = ['orders.snapshot', 'orders.snapshot.damaged', 'orders.snapshot.previous'];
  assert.deepEqual((await readdir(keep.directory)).sort(), left);
  const [newest, previous] = await Promise.all(keep.paths.map((path) => readFile(path)));
  assert.ok(newest.length > 0 && previous.length > 0);
});

test('a file that cannot be read is said, and nothing is put aside', async (t) => {
  const { keep, first, client } = await setUp(t);
  await keep.store(first);
  const { directory } = keep;
  const other = client({ directory: keep.newest });
  assert.match(other.status().lastError, /ENOTDIR/);
  assert.deepEqual(await readdir(directory), ['orders.snapshot']);
});

test("staleness is the caller's choice", async (t) => {
  const { keep, first, client } = await setUp(t);
  await keep.store(first);
  // Written an hour ago, by the file's own time.
  const hour = Date.now() / 1_000 - 3_600;
  await utimes(keep.newest, hour, hour);
  const patient = client();
  assert.equal(patient.lookup(KEY).epoch, 7n);
  assert.ok(patient.status().ageMs >= 3_599_000);
  assert.throws(() => client({ refuseAfterMs: 60_000 }).lookup(KEY), Stale);
  assert.equal(client({ refuseAfterMs: 7_200_000 }).lookup(KEY).epoch, 7n);
});

test('a file is enough', async (t) => {
  const { keep, first } = await setUp(t);
  await keep.store(first);
  const client = new Client([], 'orders', { file: keep.newest });
  assert.deepEqual(client.lookup(KEY), opened(first).lookup(KEY));
  assert.deepEqual(client.lookup(new Uint8Array(KEY)), client.lookup(KEY));
  assert.equal(client.status().source, 'file');
  assert.equal(await client.waitFor(7), true);
  await client.close();
  assert.equal(await client.waitFor(8), false);
  assert.equal(client.lookup(KEY).epoch, 7n, 'lookups go on');
  assert.throws(() => new Client([], 'payments', { file: keep.newest }), { name: 'Refused', why: 'ring' });
  assert.throws(() => new Client([], 'orders', { file: `${keep.newest}.none` }), { code: 'ENOENT' });
});

test('a file beside a folder that has the same epoch harms nothing', async (t) => {
  const { keep, first, client } = await setUp(t);
  await keep.store(first);
  const exported = join(keep.directory, 'exported');
  await writeFile(exported, await readFile(keep.newest));
  const both = client({ file: exported });
  assert.equal(both.lookup(KEY).epoch, 7n);
  assert.deepEqual(both.status().refused, {});
  assert.deepEqual((await readdir(keep.directory)).sort(), ['exported', 'orders.snapshot']);
});

test('on disk a snapshot does not become younger', async (t) => {
  const { keep, first, client } = await setUp(t);
  await keep.store(first, 3_600_000);
  assert.ok(client().status().ageMs >= 3_599_000);
});

test('a key is bytes or a string', async (t) => {
  const { keep, first, client } = await setUp(t);
  await keep.store(first);
  for (const key of [7, null, undefined, [97], new Uint16Array(1)]) {
    assert.throws(() => client().lookup(key), /a key is bytes or a string/);
  }
});

test('what a caller says wrongly is named', () => {
  const make = (endpoints, ring, options) => () => new Client(endpoints, ring, options);
  assert.throws(make(['host'], 'orders'), /endpoint "host" is not host:port/);
  assert.throws(make(undefined, 'orders'), /endpoints: a list/);
  assert.throws(make([], 'orders'), /neither an endpoint nor a file/);
  assert.throws(make(NOBODY, 'no ring'), /"no ring" is not a valid ring name/);
  assert.throws(make(NOBODY, 'orders', { silence: 5 }), /no option is called silence; there are .*silenceMs/);
  assert.throws(make(NOBODY, 'orders', { silenceMs: 0 }), /silenceMs: above 0/);
  assert.throws(make(NOBODY, 'orders', { backoffMs: [200, 100] }), /the cap not below the base/);
  assert.throws(make(NOBODY, 'orders', { clusterId: 'x' }), /clusterId: 32 hexadecimal digits/);
  assert.throws(make(NOBODY, 'orders', { name: 'n'.repeat(129) }), /name: at most 128/);
  assert.throws(make(NOBODY, 'orders', { directory: 7 }), /directory: a string, not number/);
});

test('a refusal is an error with its reason', () => {
  const refused = new Refused('sense', 'epoch 1: nonsense');
  assert.ok(refused instanceof Error);
  assert.equal(`${refused}`, 'Refused: sense: epoch 1: nonsense');
});
