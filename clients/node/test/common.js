import assert from 'node:assert/strict';
import { mkdtemp, readFile, rm } from 'node:fs/promises';
import { readFileSync } from 'node:fs';
import { once } from 'node:events';
import { createServer } from 'node:net';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { setTimeout as sleep } from 'node:timers/promises';

import { Refused, Table } from '../src/index.js';
import * as messages from '../src/messages.js';
import { checksum } from '../src/snapshot.js';

const ROOT = new URL('../../../', import.meta.url);

/** The cases of a vector file. */
export function cases(name) {
  const found = JSON.parse(readFileSync(new URL(`proto/vectors/${name}`, ROOT), 'utf8')).cases;
  assert.ok(found.length > 0, name);
  return found;
}

export const unhex = (text) => Buffer.from(text, 'hex');
export const hex64 = (number) => number.toString(16).padStart(16, '0');

/** A snapshot of the servers, as bytes and as a message. */
export const fixtureBytes = (name) => readFile(new URL(`proto/fixtures/v1/${name}.snapshot`, ROOT));
export const fixture = async (name = 'steady') => messages.SNAPSHOT_BYTES.decode(await fixtureBytes(name));

export function opened(message, { clusterId = null, ring = 'orders', held = null } = {}) {
  return Table.open(message, { clusterId, ring, held });
}

/** Why it is refused; null if it is taken. */
export function why(message, expect) {
  try {
    opened(message, expect);
    return null;
  } catch (error) {
    if (error instanceof Refused) return error.why;
    throw error;
  }
}

/** The message with one section exchanged and the checksum made to fit. */
export function withSection(message, at, bytes) {
  const sections = message.sections.with(at, bytes);
  return { format: message.format, sections, checksum: checksum(message.format, sections) };
}

/** The message with fields of one section changed. */
export function bent(message, fields, at = 0, shape = messages.SNAPSHOT_HEADER) {
  const section = shape.decode(message.sections[at]);
  return withSection(message, at, shape.encode({ ...section, ...fields }));
}

/** The place of a table as messages name it. */
export const asWire = (table) => ({ ...table.place, checksum: table.message.checksum });

/** A folder that goes with the test, after `before` that. */
export async function folderOf(t, before = async () => {}) {
  const folder = await mkdtemp(join(tmpdir(), 'annulus-node-'));
  t.after(async () => {
    await before();
    await rm(folder, { recursive: true, force: true });
  });
  return folder;
}

/** Waits for a condition, with a deadline; answers what it found. */
export async function until(holds, seconds = 60) {
  const deadline = Date.now() + seconds * 1_000;
  for (;;) {
    const found = await holds();
    if (found) return found;
    assert.ok(Date.now() < deadline, `waited ${seconds} s in vain for ${holds}`);
    await sleep(50);
  }
}

/** Held all at once, so that none is given twice. */
export async function freeEndpoints(count) {
  const held = Array.from({ length: count }, () => createServer().listen(0, '127.0.0.1'));
  await Promise.all(held.map((server) => once(server, 'listening')));
  const endpoints = held.map((server) => `127.0.0.1:${server.address().port}`);
  await Promise.all(held.map((server) => new Promise((done) => server.close(done))));
  return endpoints;
}

// A port that was free a moment ago.
const closed = createServer().listen(0, '127.0.0.1');
await once(closed, 'listening');
export const NOBODY = [`127.0.0.1:${closed.address().port}`];
closed.close();
