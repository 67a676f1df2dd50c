/** Mutual TLS against a real server and node. Needs ANNULUS_BIN. */

import assert from 'node:assert/strict';
import { execFileSync, spawn, spawnSync } from 'node:child_process';
import { once } from 'node:events';
import { appendFileSync, copyFileSync, existsSync, readFileSync, readdirSync } from 'node:fs';
import { join, resolve } from 'node:path';
import { test } from 'node:test';
import { inspect } from 'node:util';

import { Client } from '../src/index.js';
import { folderOf, freeEndpoints, until } from './common.js';

const BINARY = process.env.ANNULUS_BIN && resolve(process.env.ANNULUS_BIN);
const flagsOf = (name) => `--tls-ca ours/ca.crt --tls-cert ours/${name}.crt --tls-key ours/${name}.key`;

async function cluster(t) {
  const processes = [];
  const cwd = await folderOf(t, () => Promise.all(processes.map((one) => one.kill('SIGKILL') && once(one, 'exit'))));
  const run = (line) => execFileSync(BINARY, line.trim().split(' '), { cwd, stdio: 'pipe' });
  const start = (line) => processes.push(spawn(BINARY, line.split(' '), { cwd, stdio: 'ignore' }));
  const issue = (role, name, flags = '', ca = 'ours') => {
    const rings = flags.includes('--ring') ? '' : ' --all-rings';
    run(`cert issue --dir ${ca} --role ${role} --name ${name}${rings} ${flags}`);
    return { ca: join(cwd, 'ours/ca.crt'), cert: join(cwd, ca, `${name}.crt`), key: join(cwd, ca, `${name}.key`) };
  };
  const [server, node] = await freeEndpoints(2);
  run('cert init --dir ours');
  run('cert init --dir theirs');
  // The name must not count as a host.
  issue('server', 'localhost', '--host 127.0.0.1');
  issue('node', 'n1');
  issue('admin', 'root');
  const endpoints = `--endpoints ${server}`;
  start(`serve --id 1 --listen ${server} --data-dir s1 ${flagsOf('localhost')}`);
  const init = `cluster init 1=${server} ${endpoints} --timeout 60s ${flagsOf('root')}`;
  // The command fails until the server listens.
  await until(() => spawnSync(BINARY, init.split(' '), { cwd }).status === 0);
  run(`ring create users --slot-bits 4 ${endpoints} ${flagsOf('root')}`);
  start(`kv serve --ring users --node n1 --zone z --listen ${node} --data-dir n1 ${endpoints} ${flagsOf('n1')}`);
  return { cwd, issue, run, start, server, node };
}

async function refused(t, endpoint, tls, cause) {
  const client = new Client(endpoint, 'users', { tls });
  t.after(() => client.close());
  await until(() => client.status().lastError?.includes(cause));
  assert.equal(client.status().place, null);
  return client;
}

test('mutual TLS', { skip: !BINARY && 'ANNULUS_BIN is not set' }, async (t) => {
  const { cwd, issue, run, start, server, node } = await cluster(t);
  const app = issue('client', 'app');

  await t.test('a replaced certificate is used without a restart', async (t) => {
    const tls = issue('client', 'app', '', 'theirs');
    const client = await refused(t, server, tls, 'unknown ca');
    copyFileSync(app.cert, tls.cert);
    copyFileSync(app.key, tls.key);
    assert.ok(await client.waitFor(1, 60_000), client.status().lastError);
  });

  await t.test('the CA file may hold only the issuing intermediate, and keys may be Ed25519', async (t) => {
    const ours = (file) => join(cwd, 'ours', file);
    const sign = (name, issuer, rest) => {
      const files = `-CA ${issuer}.crt -CAkey ${issuer}.key -keyout ${name}.key -out ${name}.crt`;
      const line = `req -x509 -noenc -newkey ed25519 -config /dev/null ${files} ${rest}`;
      execFileSync('openssl', line.split(' '), { cwd: ours('.'), stdio: 'pipe' });
    };
    sign('issuing', 'ca', '-subj /CN=issuing -addext basicConstraints=critical,CA:TRUE');
    for (const role of ['relay', 'client']) {
      sign(role, 'issuing', `-subj / -addext subjectAltName=critical,URI:annulus://${role}/a,IP:127.0.0.1`);
      appendFileSync(ours(`${role}.crt`), readFileSync(ours('issuing.crt')));
    }
    const [relay] = await freeEndpoints(1);
    start(`relay --listen ${relay} --endpoints ${server} ${flagsOf('relay')}`);
    const tls = { ca: ours('issuing.crt'), cert: ours('client.crt'), key: ours('client.key') };
    const client = new Client(relay, 'users', { tls });
    t.after(() => client.close());
    assert.ok(await client.waitFor(1, 60_000), client.status().lastError);
  });

  await t.test('a revoked relay is refused after a restart', async (t) => {
    issue('relay', 'leaked', '--host 127.0.0.1');
    const [relay] = await freeEndpoints(1);
    start(`relay --listen ${relay} --endpoints ${server} ${flagsOf('leaked')}`);
    const options = { tls: app, directory: join(cwd, 'cache') };
    const [first, ofRelay] = [server, relay].map((endpoint) => new Client(endpoint, 'users', options));
    t.after(() => Promise.all([first.close(), ofRelay.close()]));
    await until(() => first.status().place && ofRelay.status().endpoint);
    await ofRelay.close();
    run(`access revoke relay/leaked --endpoints ${server} ${flagsOf('root')}`);
    // The format is that of the other languages.
    const name = `${first.table().snapshot.clusterId}.revocations`;
    const saved = (dir) => {
      const files = existsSync(join(cwd, dir)) ? readdirSync(join(cwd, dir)) : [];
      const found = files.filter((file) => file.startsWith(name) && !file.endsWith('.tmp'));
      return found.length === 1 ? readFileSync(join(cwd, dir, found[0]), 'latin1') : '';
    };
    await until(() => saved('cache').includes('leaked') && saved('cache') === saved('n1/agent'));
    await first.close();
    const second = new Client(relay, 'users', options);
    t.after(() => second.close());
    await until(() => second.status().lastError ?? second.status().endpoint);
    // The status code shows that the handshake failed, before any message was read.
    assert.match(second.status().lastError ?? 'connected', /UNAVAILABLE.*relay\/leaked is revoked/);
  });

  for (const [endpoint, tls, cause] of [
    [server, null, 'plaintext request to a TLS port'],
    [server, { ...app, ca: join(cwd, 'theirs/ca.crt') }, 'issuer certificate'],
    [server, issue('client', 'other', '--ring other'), 'may not use ring'],
    [server.replace('127.0.0.1', 'localhost'), app, 'does not match'],
    [node, app, 'wrong role'],
  ]) {
    await t.test(`a refusal names its cause: ${cause}`, (t) => refused(t, endpoint, tls, cause));
  }

  await t.test('a P-521 key fails at once', () => {
    const line = 'req -x509 -noenc -newkey ec -pkeyopt ec_paramgen_curve:P-521 -subj /CN=a -keyout p.key -out p.crt';
    execFileSync('openssl', line.split(' '), { cwd, stdio: 'pipe' });
    const tls = { ...app, cert: join(cwd, 'p.crt'), key: join(cwd, 'p.key') };
    assert.throws(() => new Client(server, 'users', { tls }), /P-521/);
  });

  await t.test('bad files fail at once without showing the key', () => {
    for (const [change, cause] of [
      [{ ca: app.key }, 'tls.ca'],
      [{ cert: undefined }, 'tls.cert'],
      [{ key: join(cwd, 'ours/n1.key') }, 'does not match'],
      [{ key: readFileSync(app.key, 'utf8') }, 'expected the path'],
    ]) {
      assert.throws(
        () => new Client(server, 'users', { tls: { ...app, ...change } }),
        (error) => error.message.includes(cause) && !inspect(error).includes('PRIVATE'),
      );
    }
  });
});
