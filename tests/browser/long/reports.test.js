// The dashboard agrees with the commands about an external ring, and notices when the servers stop.

import assert from 'node:assert/strict';
import { once } from 'node:events';
import { createServer } from 'node:net';
import { test } from 'node:test';

import { Cluster, freeAddress, openBrowser } from '../harness.js';

const SERVERS = ['s1', 's2', 's3'];
/** The page promises 6 s. The rest allows for a busy machine. */
const STALE_WITHIN_MS = 7000;

/** Listens on a free port, as a store does. */
async function startStore() {
  const address = await freeAddress();
  const server = createServer((socket) => socket.destroy()).listen(Number(address.split(':')[1]), '127.0.0.1');
  await once(server, 'listening');
  return { address, server };
}

test('the dashboard of an external ring', async (t) => {
  const cluster = new Cluster();
  t.after(() => cluster.stop());
  const { browser, page } = await openBrowser();
  t.after(() => browser.close());
  const stores = await Promise.all([1, 2, 3].map(startStore));
  t.after(() => stores.forEach(({ server }) => server.close()));
  await cluster.startServers();
  await cluster.run('ring create shards --external --slot-bits 9');
  for (const [n, { address }] of stores.entries())
    await cluster.run(`node add shards db${n} --address ${address} --zone z1`);
  await cluster.run('ring bootstrap shards db0 db1');
  await page.goto(await cluster.startDashboard());

  const card = (/** @type {string} */ name) => page.getByRole('region', { name, exact: true });
  const open = (/** @type {string} */ name) => page.getByRole('link', { name }).click();
  const stat = (/** @type {string} */ name) => page.locator(`dt:text-is("${name}") + dd`);
  /** @type {(locator: import('playwright-core').Locator, text: string | RegExp) => Promise<void>} */
  const shows = (locator, text) => locator.filter({ hasText: text }).first().waitFor();

  /** @typedef {{ token: { generation: string, counter: string } }} Task */
  const tokenOf = (/** @type {Task} */ { token }) => `${token.generation}.${token.counter}`;
  const claim = async () => JSON.parse(await cluster.run('move claim shards -o json'));

  /** Completes the next task, and those that its completion claims. */
  async function work() {
    let task = await claim();
    while (task) task = JSON.parse(await cluster.run(`move done shards ${tokenOf(task)} -o json`)).next;
  }

  /** @param {NodeJS.Signals} signal */
  async function assertNoticesOutage(signal) {
    await shows(stat('Cluster'), 'Healthy');
    SERVERS.forEach((name) => cluster.signal(name, signal));
    await page.getByRole('alert').waitFor({ timeout: STALE_WITHIN_MS });
    assert.doesNotMatch(await page.getByRole('main').innerText(), /healthy/i);
  }

  // Each member has a first activation.
  await work();
  await work();

  await t.test('shows the balancer as `ring balance` does', async () => {
    await open('Load');
    await shows(stat('Mode'), JSON.parse(await cluster.run('ring balance shards -o json')).mode);
    await open('Overview');
  });

  await t.test('withdraws "Healthy" when the servers freeze', async () => {
    await assertNoticesOutage('SIGSTOP');
    SERVERS.forEach((name) => cluster.signal(name, 'SIGCONT'));
  });

  await t.test('withdraws "Healthy" when the servers exit, and shows "Critical" in color', async () => {
    await assertNoticesOutage('SIGTERM');
    await shows(stat('Cluster'), 'Critical');
    const filters = await stat('Cluster').evaluate((element) => {
      const found = [];
      for (let at = /** @type {Element | null} */ (element); at; at = at.parentElement) {
        found.push(getComputedStyle(at).filter);
      }
      return found;
    });
    assert.deepEqual(new Set(filters), new Set(['none']));
    await Promise.all(SERVERS.map((name) => cluster.kill(name)));
    SERVERS.forEach((name) => cluster.restart(name));
    await shows(page.getByLabel('Connection'), 'live');
  });

  await t.test('counts only the slots that have yet to switch as moving', async () => {
    await cluster.run('node join shards db2 --detach');
    let external = { switched_slots: 0, remaining_slots: 0 };
    while (external.switched_slots === 0) {
      await work();
      ({ external } = JSON.parse(await cluster.run('ring show shards -o json')));
    }
    assert(external.remaining_slots > 0);
    await shows(card('Ring').getByRole('img'), `slots${external.remaining_slots} moving`);
  });

  await t.test('quotes a repeated error once, with its line breaks', async () => {
    for (const task of [await claim(), await claim()]) {
      await cluster.run(`move fail shards ${tokenOf(task)} --error`, 'disk full\nin /data');
    }
    await shows(card('Moves'), 'Same as move');
    assert.equal((await card('Moves').innerText()).split('disk full\nin /data').length, 2);
  });

  await t.test('counts a dead store as `check` does', async () => {
    await shows(stat('Nodes up'), '3 / 3');
    stores[0].server.close();
    await shows(stat('Nodes up'), '2 / 3');
    await shows(card('Health'), '2 of 3 members up');
    await shows(card('Nodes').locator('tbody tr').first(), /db0.*unreachable/);
  });

  await t.test('says when older audit records exist', async () => {
    for (let round = 0; round < 50; round++) {
      await cluster.run('ring hold shards --reason test');
      await cluster.run('ring unhold shards');
    }
    await open('History');
    await shows(card('Recent history'), 'unhold ring');
    await shows(card('Recent history'), 'Older audit records exist');
  });
});
