/** Three servers, four data nodes and a join; then no server at all. Needs ANNULUS_BIN. */

import assert from 'node:assert/strict';
import { execFile, spawn } from 'node:child_process';
import { createHash } from 'node:crypto';
import { once } from 'node:events';
import { createWriteStream } from 'node:fs';
import { join, resolve } from 'node:path';
import { test } from 'node:test';
import { isDeepStrictEqual, promisify } from 'node:util';

import { Client } from '../src/index.js';
import { folderOf, freeEndpoints, hex64, until } from './common.js';

const BINARY = process.env.ANNULUS_BIN && resolve(process.env.ANNULUS_BIN);
/** Any bytes, and those that text or a C string would spoil. */
const KEYS = [
  ...Array.from({ length: 10_000 }, (_, at) => createHash('sha256').update(`${at}`).digest().subarray(0, 1 + (at % 32))),
  ...['', '\0', 'a\n', '\r\n', 'größe'].map((text) => Buffer.from(text)),
  Buffer.from([0xff, 0xfe]),
];

/** Runs the binary: processes that stay until the test or `end` ends them, and commands. */
async function machine(t) {
  const processes = [];
  const folder = await folderOf(t, () => Promise.all(processes.map(end)));
  const servers = await freeEndpoints(3);
  const log = createWriteStream(join(folder, 'log'));
  await once(log, 'open');

  async function end(process) {
    if (process.pid === undefined || process.exitCode !== null || process.signalCode !== null) return;
    const exited = once(process, 'exit');
    process.kill('SIGKILL');
    await exited;
  }

  function start(...words) {
    const process = spawn(BINARY, words, { stdio: ['ignore', log, log] });
    processes.push(process);
    return process;
  }

  const run = (...words) => runWith('', ...words);
  const runWith = (input, ...words) => {
    const options = { timeout: 60_000, maxBuffer: 64 << 20 };
    const ran = promisify(execFile)(BINARY, [...words, '--endpoints', servers.join(',')], options);
    // One that ends before it has read everything says why itself.
    ran.child.stdin.on('error', () => {}).end(input);
    return ran;
  };
  /** Until it succeeds: servers that have just started may not have a leader yet. */
  const must = (...words) => until(() => run(...words).then(() => true, () => false));
  return { place: (name) => join(folder, name), servers, start, end, runWith, must };
}

test(
  'it follows a join and outlives the control plane',
  { skip: BINARY ? false : 'ANNULUS_BIN names no binary', timeout: 300_000 },
  async (t) => {
    const { place, servers, start, end, runWith, must } = await machine(t);
    const running = servers.map((endpoint, at) =>
      start('serve', '--id', `${at + 1}`, '--listen', endpoint, '--data-dir', place(`s${at + 1}`)),
    );
    await must('cluster', 'init', ...servers.map((endpoint, at) => `${at + 1}=${endpoint}`));
    await must('ring', 'create', 'users', '--slot-bits', '6', '--soak', '1s', '--grace', '2s');
    (await freeEndpoints(4)).forEach((endpoint, at) => {
      const node = ['--node', `n${at + 1}`, '--zone', `z${(at % 3) + 1}`, '--data-dir', place(`n${at + 1}`)];
      start('kv', 'serve', '--ring', 'users', ...node, '--listen', endpoint, '--endpoints', servers.join(','));
    });
    await must('ring', 'bootstrap', 'users', 'n1', 'n2', 'n3');

    const directory = place('cache');
    const client = new Client(servers, 'users', { directory });
    t.after(() => client.close());
    const memberCount = () => client.status().place && client.table().snapshot.members.length;
    await until(() => memberCount() === 3);
    const changes = client.changes();
    await must('node', 'join', 'users', 'n4');
    for await (const change of changes) {
      assert.ok(change.before.epoch < change.after.epoch);
      if (change.joined.includes('n4')) break;
    }
    await until(() => client.table().snapshot.transition === null && memberCount() === 4);

    const answers = (from) => KEYS.map((key) => from.lookup(key));
    const lines = KEYS.map((key) => `${key.toString('hex')}\n`).join('');
    /** Of both at the same epoch. */
    const [before, theirs] = await until(async () => {
      const ran = await runWith(lines, 'lookup', 'users', '--stdin', '--lines', '--hex', '-o', 'json').catch(() => null);
      if (ran === null) return false;
      const theirs = JSON.parse(ran.stdout), ours = answers(client);
      return new Set([...ours, ...theirs].map((one) => `${one.epoch}`)).size === 1 && [ours, theirs];
    });
    const told = (found, key) => [key.toString('hex'), hex64(found.hash), found.range.map(hex64), found.nodes.map((node) => node.nodeId)];
    assert.deepEqual(
      before.map((found, at) => told(found, KEYS[at])),
      theirs.map((one) => [one.key_hex, one.hash, Object.values(one.range), one.replicas.map((replica) => replica.node)]),
      'the command line says the same',
    );
    assert.deepEqual(client.status().refused, {});
    const holders = (found) => `${found.nodes.map((node) => node.nodeId).sort()}`;
    assert.ok(before.some((found) => holders(found).includes('n4')));

    await Promise.all(running.map(end));
    await until(() => client.status().endpoint === null);
    // Ownership may still have been handed on within a list; copies stay where they are.
    const alone = answers(client);
    assert.ok(alone.every((found, at) => holders(found) === holders(before[at])), 'it goes on without servers');
    await client.close();
    const later = new Client(servers, 'users', { directory });
    t.after(() => later.close());
    assert.equal(later.status().source, 'disk');
    assert.ok(isDeepStrictEqual(answers(later), alone), 'it starts without servers');
  },
);
