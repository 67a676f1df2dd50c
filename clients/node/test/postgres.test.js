/** What the PostgreSQL adapter decides without a server. The rest is in tests/postgres. */

import assert from 'node:assert/strict';
import { execFileSync } from 'node:child_process';
import { test } from 'node:test';

import { Shards } from 'annulus/postgres';
import pg from 'pg';

import { withAddress } from '../src/postgres/pool.js';
import { transactionCommand } from '../src/postgres/statements.js';
import { moduloSlot, tenantText } from '../src/postgres/tenant.js';

test('the base client does not load the driver', () => {
  const script = "import('annulus').then(() => console.log(Object.keys(require.cache).some((path) => /node_modules.pg\\b/.test(path))))";
  const output = execFileSync(process.execPath, ['--input-type=commonjs', '-e', script], { cwd: new URL('..', import.meta.url) });
  assert.equal(`${output}`, 'false\n');
});

test('a missing ring is not taken for a single database', () => {
  assert.throws(() => new Shards(undefined), /ring: a Client, or null/);
});

test('a tenant without an exact text is rejected', () => {
  for (const tenant of [2 ** 53, 1.5, NaN, null, undefined, {}]) assert.throws(() => tenantText(tenant, true), TypeError);
  assert.equal(tenantText(-(2n ** 63n), false), '-9223372036854775808');
});

test('modulo slots are exact and not negative', () => {
  assert.equal(moduloSlot('-9223372036854775808', 480), 352);
});

test('an unknown isolation level does not reach the SQL', async () => {
  const shards = new Shards(null);
  await shards.close();
  await assert.rejects(shards.transaction(1, assert.fail, { isolation: 'snapshot' }), /isolation: one of/);
});

test('a command that starts or ends a transaction is found in any statement of a query', () => {
  for (const [sql, command] of [
    ['begin isolation level serializable', 'BEGIN'],
    ['start transaction read only', 'START'],
    ['/* a /* nested */ comment */ -- and a line\n Commit;', 'COMMIT'],
    ["SELECT 'a\\'; END", 'END'],
    ['SELECT a$b$, $1; abort; SELECT $b$', 'ABORT'],
    ['ROLLBACK TO s; ROLLBACK WORK AND CHAIN', 'ROLLBACK'],
    ["PREPARE TRANSACTION 'x'", 'PREPARE'],
    ['CREATE PROCEDURE p() BEGIN ATOMIC END; END', 'END'],
    ['SELECT begin atomic FROM t; END', 'END'],
  ]) assert.equal(transactionCommand(sql), command, sql);
});

test('savepoints, and such words in other places, are not taken for one', () => {
  for (const sql of [
    'SAVEPOINT s; rollback to savepoint s; ROLLBACK TRANSACTION /**/ TO s; RELEASE s',
    `SELECT 'it''s; commit', E'\\'; commit', E'a''\\'; commit', "; commit" -- ; commit`,
    'SELECT CASE WHEN true THEN 1 END /* /* */ ; commit */',
    'DO $$ BEGIN NULL; END $$; DO $a$ BEGIN PERFORM $$; $$; END $a$',
    'CREATE OR REPLACE FUNCTION f() RETURNS int BEGIN ATOMIC SELECT 1; SELECT 2; END',
    'PREPARE transaction AS SELECT 1',
    "SELECT '; commit",
  ]) assert.equal(transactionCommand(sql), null, sql);
});

test("the shard's address replaces that of the configuration", () => {
  for (const config of [
    { host: 'a.invalid', port: 1, database: 'app' },
    { connectionString: 'postgres://me@a.invalid:1/app' },
    { connectionString: 'postgres:///app?host=a.invalid&port=1' },
  ]) {
    const { host, port, database } = new pg.Client(withAddress(config, '[::1]:6402'));
    assert.deepEqual([host, port, database], ['::1', 6402, 'app']);
  }
});
