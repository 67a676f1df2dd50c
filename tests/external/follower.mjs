/** See follower.py. The first argument is the client's directory. */

import { createInterface } from 'node:readline';

/** @type {typeof import('../../clients/node/index.js')} */
const { CallError, Client, Router } = await import(`${process.argv[2]}/src/index.js`);

const client = new Client(process.argv[3], 'shards');
const router = new Router(client, { maxTries: 1_000, timeoutMs: 60_000 });
for await (const key of createInterface({ input: process.stdin })) {
  const value = await router.call(key, async ({ member, slot }) => {
    if (key.startsWith('?')) return '-';
    const request = { method: 'POST', headers: { 'content-type': 'application/json' }, body: JSON.stringify({ slot, key }) };
    const reply = await (await fetch(`http://${member.endpoint}/get`, request)).json();
    if (reply.error) throw new CallError(reply.error === 'moved' ? 'not-owner' : reply.error, { epoch: reply.epoch });
    return reply.value;
  });
  const { generation, epoch, owner } = client.lookup(key);
  const rejected = Object.keys(client.status().refused).filter((reason) => reason !== 'not_newer');
  console.log(`${generation} ${epoch} ${rejected.length} ${owner.nodeId} ${value}`);
}
await client.close();
