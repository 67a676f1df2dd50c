/** Runs the node-postgres adapter for ../adapter_driver.py, which describes the protocol. */

import { createInterface } from 'node:readline';

import { Client, RouteError } from '../../../clients/node/src/index.js';
import { ShardError, Shards } from '../../../clients/node/src/postgres/index.js';

/** @import { Transaction, Visit } from '../../../clients/node/postgres.js' */

const settings = JSON.parse(process.argv[2]);
const ring = settings.endpoints ? new Client(settings.endpoints, 'shards') : null;
const shards = new Shards(/** @type {import('../../../clients/node/index.js').Client | null} */ (ring), {
  pool: { connectionString: settings.url, max: 4 },
  address: (node, address) => settings.addresses?.[`${node} ${address}`] ?? address,
  openTimeoutMs: settings.openTimeoutMs,
  modulus: settings.modulus,
  textTenants: settings.textTenants,
  insecureSecrets: settings.insecureSecrets,
});
const lines = createInterface({ input: process.stdin })[Symbol.asyncIterator]();
/** @type {Transaction} */
let lastDb;
/** @type {unknown} */
let thrown;

const read = async () => JSON.parse((await lines.next()).value ?? 'null');
const write = (/** @type {unknown} */ reply) => console.log(JSON.stringify(reply));
const values = (/** @type {{ rows: object[] }} */ { rows }) => rows.map(Object.values);

/** @param {any} error */
function describe(error) {
  let cause = error;
  while (cause && !cause.severity) cause = cause.cause;
  let kind = 'other';
  if (error === thrown) kind = 'own';
  else if (error instanceof ShardError) kind = error.code;
  else if (error instanceof RouteError) kind = error.kind === 'unknown' ? 'unknown' : 'unavailable';
  else if (error instanceof TypeError) kind = 'invalid-tenant';
  else if (error === cause) kind = 'database';
  return { error: kind, sqlstate: cause?.code ?? '', message: error.message };
}

/** @param {Transaction} db @param {Partial<Visit>} visit */
async function work(db, visit = {}) {
  lastDb = db;
  write({ entered: visit });
  let failure = new Error('the application failed');
  for (let step = await read(); step.call !== 'return'; step = await read()) {
    if (step.call === 'throw') throw (thrown = failure);
    write(await db.query(`${step.sql}`).then((result) => ({ rows: values(result) }), (error) => describe(failure = error)));
  }
}

/** @param {any} request @returns {Promise<unknown>} */
async function perform({ call, tenant, tenants, sql, options }) {
  switch (call) {
    case 'transaction':
      return shards.transaction(tenant, work, options);
    case 'each':
      return shards.eachShard(work, options).then(() => null);
    case 'query':
      return (await Promise.all(tenants.map((/** @type {string} */ it) => shards.query(it, sql, [`${it}`])))).flatMap(values);
    case 'sql':
      return values(await lastDb.query(sql));
    default:
      return shards.close();
  }
}

for (let request = await read(); request; request = await read()) {
  thrown = undefined;
  write(await perform(request).then((rows) => ({ rows: rows ?? [] }), describe));
}
await shards.close();
await ring?.close();
