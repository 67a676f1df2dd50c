// One page follows one cluster from its creation to an outage. Each step builds on the previous ones.

import assert from 'node:assert/strict';
import { connect } from 'node:http2';
import { test } from 'node:test';

import { Cluster, openBrowser } from './harness.js';

const MARKUP = '<img src=x><b>é</b>';

/**
 * Opens a watch that never reports an epoch, and therefore lags.
 * @param {string} endpoint
 * @param {string} name
 */
function laggingWatcher(endpoint, name) {
  /** @type {(number: number, text: string) => number[]} */
  const field = (number, text) => [(number << 3) | 2, Buffer.byteLength(text), ...Buffer.from(text)];
  const request = [...field(1, 'users'), ...field(3, name)];
  const session = connect(`http://${endpoint}`);
  session
    .request({ ':method': 'POST', ':path': '/annulus.v1.Watch/Watch', 'content-type': 'application/grpc' })
    .end(Buffer.from([0, 0, 0, 0, request.length, ...request]))
    .resume();
  return session;
}

test('the dashboard', async (t) => {
  const cluster = new Cluster();
  t.after(() => cluster.stop());
  const { browser, page } = await openBrowser();
  t.after(() => browser.close());
  await cluster.startServers();
  const url = await cluster.startDashboard();

  /** @type {string[]} */
  const problems = [];
  page.on('pageerror', (error) => problems.push(String(error.stack)));
  page.on('request', (request) => request.url().startsWith(url) || problems.push(`requested ${request.url()}`));
  page.on('console', (message) => /Content Security Policy/i.test(message.text()) && problems.push(message.text()));

  const card = (/** @type {string} */ name) => page.getByRole('region', { name, exact: true });
  const open = (/** @type {string} */ name) => page.getByRole('link', { name }).click();
  const stat = (/** @type {string} */ name) => page.locator(`dt:text-is("${name}") + dd`);
  const rows = card('Nodes').locator('tbody tr');
  const row = (/** @type {string} */ name) => rows.filter({ has: page.getByRole('button', { name, exact: true }) });
  const drawing = card('Ring').getByRole('img');
  /** @type {(locator: import('playwright-core').Locator, text: string | RegExp) => Promise<void>} */
  const shows = (locator, text) => locator.filter({ hasText: text }).first().waitFor();

  let failed = false;
  /** @type {(name: string, body: () => Promise<void>) => Promise<void>} */
  const step = (name, body) =>
    t.test(name, { skip: failed && 'an earlier step failed' }, async () => {
      try {
        await body();
        assert.deepEqual(problems, []);
      } catch (error) {
        failed = true;
        console.error(problems, await page.locator('body').innerText());
        throw error;
      }
    });

  await step('follows a ring from creation to load', async () => {
    await page.goto(url);
    await shows(card('Ring'), 'no rings yet');
    await cluster.run('ring create users --slot-bits 7 --soak 1h');
    await shows(card('Ring'), 'not bootstrapped');
    await Promise.all([1, 2, 3, 4, 5, 6].map((n) => cluster.startNode('users', `n${n}`, `--zone z${n % 3}`)));
    await cluster.run('ring bootstrap users n1 n2 n3 n4 n5 n6');
    await cluster.run('kv load users --count 2000 --value-bytes 1000');
    await shows(stat('Keys, all replicas'), '6,000');
    await shows(stat('Cluster'), 'Healthy');
    await shows(row('n1'), /active.*16\.7%.*[KM]iB/);
    await shows(drawing, /z0.*z1.*z2/);
    assert.equal(await drawing.locator('[data-node]').count(), 6);
  });

  await step('withdraws "Healthy" with the stale banner, and counts the age of a server\'s state', async () => {
    const body = await (await fetch(`${url}api/cluster`)).json();
    // No error has been reported yet, as while frozen servers let a call hang.
    body.age_ms = 40_000;
    await page.route('**/api/cluster', (route) => route.fulfill({ json: body }));
    await shows(page.getByRole('banner'), /stale.*Last update 4\d s ago/);
    assert.doesNotMatch(await page.getByRole('main').innerText(), /healthy/i);
    body.data.freshness = { linearizable: false, age_ms: '80000' };
    await open('Clients');
    await shows(page.getByRole('banner'), /Last update 2 min/);
    await shows(stat('Node adoption'), /^–$/);
    await page.unrouteAll({ behavior: 'wait' });
    await open('Overview');
    await shows(stat('Cluster'), 'Healthy');
  });

  await step('looks up a key by keyboard and renders it as text', async () => {
    const { slot, replicas, key_hex: hex } = JSON.parse(await cluster.run('lookup users -o json', MARKUP));
    const answer = `is in slot ${slot}, owned by ${replicas[0].node}`;
    await page.keyboard.press('/');
    await page.keyboard.type(MARKUP);
    // A refresh must preserve the focus and the typed text.
    await page.waitForResponse(/api\/cluster/);
    await page.keyboard.press('Enter');
    await shows(card('Ring'), `${MARKUP} ${answer}`);
    await drawing.locator('.marker').waitFor();
    assert.doesNotMatch(page.url(), /img/);
    await page.getByLabel('Encoding').selectOption('hex');
    await shows(card('Ring'), 'two hexadecimal digits');
    await page.getByRole('textbox').fill(hex);
    await page.keyboard.press('Enter');
    await shows(card('Ring'), `${hex} ${answer}`);
  });

  await step('selects nodes by keyboard', async () => {
    for (const key of ['Tab', 'Tab', 'Tab', 'ArrowRight', 'ArrowRight']) await page.keyboard.press(key);
    await shows(drawing.locator('.headline'), 'n6');
    await page.keyboard.press('Escape');
    await shows(drawing.locator('.headline'), 'users');
  });

  await step('follows the system theme and remembers an override', async () => {
    const background = () => page.evaluate(() => getComputedStyle(document.body).backgroundColor);
    const light = await background();
    await page.emulateMedia({ colorScheme: 'dark' });
    assert.notEqual(await background(), light);
    await page.getByLabel('Theme').selectOption('light');
    await page.reload();
    assert.equal(await background(), light);
  });

  await step('shows a plan before and after', async () => {
    await cluster.startNode('users', 'n7', '--zone z1 --throttle 20kB');
    await cluster.run('plan make users join n7');
    await open('Plans');
    await page.getByRole('img', { name: 'Before, 6 nodes' }).waitFor();
    await page.getByRole('img', { name: 'After, 7 nodes' }).waitFor();
    await shows(card('Plan 1').getByRole('row'), /n7z10\.0%1[01]\.\d%/);
  });

  await step('follows a join', async () => {
    await open('Overview');
    await cluster.run('node join users n7 --detach --reason', MARKUP);
    const current = card('Changes').locator('[aria-current]');
    await shows(current, 'Copying');
    await shows(row('n7'), 'copying');
    await drawing.locator('.moving').waitFor();
    await shows(stat('Rate'), /\d KiB\/s/);
    await shows(stat('Time left'), /\d/);
    await cluster.kill('n7');
    await shows(card('Changes'), /Waiting for.*n7/);
    cluster.restart('n7', (command) => command.replace('20kB', '100kB'));
    await shows(current, 'Switched');
    await shows(card('Changes'), /Waiting for.*soak/);
    await cluster.run('change settle users');
    await shows(card('Changes'), /join n7\s*done/);
    await shows(row('n7'), 'active');
    await drawing.locator('.moving').waitFor({ state: 'detached' });
  });

  await step('lists epochs and audit entries, with reasons as text', async () => {
    await open('History');
    await shows(page.getByRole('row').filter({ hasText: 'join node' }), `Reason: ${MARKUP}`);
    await page.getByLabel('Show').selectOption('epochs');
    await shows(page.getByRole('row'), /n7.*active/);
  });

  await step('shows adoption, with watcher names as text', async () => {
    cluster.start('watch', 'watch users');
    // A server lists its watchers once one of them has reported, and `watch` may choose any server.
    const watchers = cluster.endpoints.map((endpoint) => laggingWatcher(endpoint, MARKUP));
    await open('Clients');
    await shows(card('Lagging watchers'), MARKUP).finally(() => watchers.forEach((watcher) => watcher.destroy()));
    await shows(stat('Watcher adoption'), '100.0%');
    await shows(stat('Node adoption'), '7 / 7');
  });

  await step('follows a repartition', async () => {
    await open('Overview');
    // A pause lets the batches in flight finish. With this much data, n7's throttle makes them outlast any wait here.
    await cluster.run('kv load users --count 600 --value-bytes 30000');
    await cluster.run('ring convert users --seed 7 --detach');
    await cluster.run('ring pause users --reason test`s');
    await shows(card('Health'), 'paused: test`s');
    await shows(card('Changes'), /seed 7.*Copied/);
    await shows(card('Changes').locator('[aria-current]'), 'Copying');
    await cluster.run('ring convert users --abort');
    await shows(card('Changes'), /paused by anonymous on .*\d:\d\d:\d\d \S+: test/);
    await cluster.run('ring resume users');
    await shows(card('Changes'), 'No change is in progress');
    await open('History');
    await page.getByLabel('Show').selectOption('audit');
    await shows(page.getByRole('row').nth(1), 'resume ring');
  });

  await step('follows a node failure', async () => {
    await open('Overview');
    await cluster.run('ring liveness users --down-after 4s');
    await cluster.kill('n2');
    await shows(rows.first(), /n2.*down/);
    await shows(stat('Nodes up'), '6 / 7');
    await shows(stat('Keys, all replicas').locator('..'), '6 of 7 nodes reporting');
    await shows(card('Health').getByRole('listitem'), /n2.*annulus /);
    await row('n2').getByRole('button').click();
    await shows(drawing, 'owns 0 slots');
  });

  await step('pages, sorts and filters 1,000 nodes', async () => {
    const body = await (await fetch(`${url}api/cluster`)).json();
    const [ring] = body.data.rings;
    ring.nodes = Array.from({ length: 1000 }, (_, n) => ({ ...ring.nodes[0], node: `n${n}`, weight: n, load: null }));
    await page.route('**/api/cluster', (route) => route.fulfill({ json: body }));
    await shows(card('Nodes'), '1–25 of 1,000');
    await shows(stat('Keys, all replicas'), '–');
    assert.equal(await drawing.locator('[data-node]').count(), 1000);
    await card('Nodes').getByRole('button', { name: 'Next' }).press('Enter');
    await shows(rows.first(), 'n25');
    await card('Nodes').getByRole('button', { name: 'Weight' }).press('Enter');
    await shows(rows.first(), 'n999');
    await page.getByLabel('Filter nodes').fill('n77');
    assert.equal(await rows.count(), 11);
    await page.getByLabel('Filter nodes').clear();
    await page.unrouteAll({ behavior: 'wait' });
  });

  await step('shows the balancer, and the load of 120 nodes over time', async () => {
    await open('Load');
    await cluster.run('ring balance users suggest --every 1h');
    await shows(card('Balancer'), 'a round every 1 h');
    const status = await (await fetch(`${url}api/cluster`)).json();
    const balance = await (await fetch(`${url}api/rings/users/balance`)).json();
    await cluster.run('ring balance users off');

    const [ring] = status.data.rings;
    const names = Array.from({ length: 120 }, (_, n) => `m${n}`);
    ring.nodes = names.map((node, n) => ({ ...ring.nodes[0], node, load: { requests_per_second: n, hot_ranges: [] } }));
    ring.skew = { keys: null, bytes: null, requests: { max_over_mean: 2, max_node: 'm119' } };
    Object.assign(balance.data, {
      reason: MARKUP,
      nodes: names.map((node, load) => ({ node, load, expected_load: 60, share: 60, slow: false })),
      moves: names.map((from, slot) => ({ slot, from, to: 'm0', load: slot })),
    });
    await page.route('**/api/cluster', (route) => route.fulfill({ json: status }));
    await page.route('**/api/rings/users/balance', (route) => route.fulfill({ json: balance }));
    // A new page takes its first sample at once.
    await page.reload();
    const load = card('Requests per second');
    await shows(load, 'm119 (busiest)');
    assert.equal(await load.getByRole('img').locator('[data-node]').count(), 120);
    await load.getByRole('img').press('ArrowRight');
    await shows(load, 'm0 (selected)');
    await shows(card('Balancer'), MARKUP);
    await shows(card('Suggested moves').locator('tbody tr').first(), 'm119');
    await open('Overview');
    await shows(page.locator('.stats'), 'm119 is 100% above average');
    await page.unrouteAll({ behavior: 'wait' });
  });

  await step("shows an external ring's moves, and a mover's error as text", async () => {
    await cluster.run('ring create shards --external');
    // No mover runs, so any listening address can stand in for a store.
    await cluster.run(`node add shards db1 --address ${cluster.endpoints[0]} --zone z1`);
    await cluster.run(`node add shards db2 --address ${cluster.endpoints[1]} --zone z2`);
    await cluster.run('ring bootstrap shards db1');
    await cluster.run('node join shards db2 --detach');
    const { token } = JSON.parse(await cluster.run('move claim shards -o json'));
    await cluster.run(`move fail shards ${token.generation}.${token.counter} --error`, MARKUP);
    await page.getByLabel('Selected ring').selectOption('shards');
    await shows(card('Moves').getByRole('row', { name: /last in activate/ }), MARKUP);
    await shows(stat('Slots switched'), '0 / 128');
    // db1 answers, but no mover has activated it.
    await shows(row('db1'), 'unknown');
    await shows(stat('Nodes up'), '1 / 2');
    await page.getByLabel('Selected ring').selectOption('users');
    await cluster.run('ring delete shards --yes --force');
  });

  await step('says that its data is stale without a quorum or without its server', async () => {
    const server = (/** @type {number} */ id) => card('Servers').getByRole('row').nth(id);
    await Promise.all([cluster.kill('s1'), cluster.kill('s2')]);
    await shows(page.getByRole('alert'), 'stale');
    await shows(server(2), 'unknown');
    assert.doesNotMatch(await stat('Cluster').innerText(), /Healthy/);
    await shows(stat('Cluster'), 'Critical');
    cluster.restart('s1');
    await shows(page.getByLabel('Connection'), 'live');
    await shows(server(2), 'down');
    await shows(server(3), 'healthy');
    await cluster.kill('ui');
    await shows(page.getByRole('banner'), /stale.*Cannot reach annulus ui/);
    assert.equal(await rows.count(), 7);
  });
});
