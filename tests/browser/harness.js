// A cluster of real processes on loopback, and a headless Chromium.

import assert from 'node:assert/strict';
import { execFile, spawn } from 'node:child_process';
import { once } from 'node:events';
import { existsSync, mkdtempSync, rmSync } from 'node:fs';
import { createServer } from 'node:net';
import { tmpdir } from 'node:os';
import { delimiter, join, resolve } from 'node:path';
import { createInterface } from 'node:readline';
import { setTimeout as sleep } from 'node:timers/promises';
import { promisify } from 'node:util';

import { chromium } from 'playwright-core';

const TIMEOUT_MS = 60_000;

/**
 * Retries `attempt` until it stops throwing.
 * @param {() => Promise<unknown>} attempt
 */
async function eventually(attempt) {
  for (const deadline = Date.now() + TIMEOUT_MS; ; await sleep(100)) {
    try {
      return await attempt();
    } catch (error) {
      if (Date.now() > deadline) throw error;
    }
  }
}

// Below the ephemeral range, so that no outgoing connection takes a port before its process starts.
let nextPort = 10_000 + Math.floor(Math.random() * 10_000);

/** @returns {Promise<string>} */
export async function freeAddress() {
  const port = nextPort++;
  const server = createServer().listen(port, '127.0.0.1');
  try {
    await once(server, 'listening');
  } catch {
    return freeAddress();
  }
  await once(server.close(), 'close');
  return `127.0.0.1:${port}`;
}

export class Cluster {
  /** @type {string[]} */
  endpoints = [];
  #binary = resolve(process.env.ANNULUS_BIN ?? assert.fail('set ANNULUS_BIN to the annulus binary'));
  #directory = mkdtempSync(join(tmpdir(), 'annulus-browser-'));
  /** @type {Map<string, { child: import('node:child_process').ChildProcess, command: string, exited: Promise<unknown> }>} */
  #processes = new Map();

  get #options() {
    return { cwd: this.#directory, env: { ANNULUS_ENDPOINTS: this.endpoints.join() } };
  }

  /**
   * Runs a command to its end and returns its standard output.
   * @param {string} command Space-separated arguments.
   * @param {string[]} verbatim Further arguments, which may contain spaces.
   */
  async run(command, ...verbatim) {
    const options = { ...this.#options, timeout: TIMEOUT_MS };
    return (await promisify(execFile)(this.#binary, [...command.split(' '), ...verbatim], options)).stdout;
  }

  /**
   * @param {string} name
   * @param {string} command
   */
  start(name, command) {
    const child = spawn(this.#binary, command.split(' '), this.#options);
    let log = '';
    child.stdout.resume();
    child.stderr.on('data', (chunk) => (log = (log + chunk).slice(-4000)));
    child.on('close', (code) => code && console.error(`${name} exited with ${code}:\n${log}`));
    this.#processes.set(name, { child, command, exited: once(child, 'exit') });
    return child;
  }

  /**
   * @param {string} name
   * @param {NodeJS.Signals} signal
   * @returns {Promise<unknown>} Resolves when the process exits.
   */
  signal(name, signal) {
    const { child, exited } = this.#processes.get(name) ?? assert.fail(`${name} was never started`);
    child.kill(signal);
    return exited;
  }

  /** @param {string} name */
  async kill(name) {
    await this.signal(name, 'SIGKILL');
  }

  /**
   * Starts a killed process again.
   * @param {string} name
   * @param {(command: string) => string} [edit]
   */
  restart(name, edit = (command) => command) {
    const { command } = this.#processes.get(name) ?? assert.fail(`${name} was never started`);
    this.start(name, edit(command));
  }

  async startServers() {
    this.endpoints = await Promise.all([1, 2, 3].map(freeAddress));
    this.endpoints.forEach((address, index) => {
      const id = index + 1;
      this.start(`s${id}`, `serve --id ${id} --listen ${address} --data-dir s${id}`);
    });
    await eventually(() => this.run('cluster init'));
  }

  /**
   * @param {string} ring
   * @param {string} node
   * @param {string} flags
   */
  async startNode(ring, node, flags) {
    this.start(
      node,
      `kv serve --ring ${ring} --node ${node} --listen ${await freeAddress()} --data-dir ${node} ${flags}`,
    );
    await eventually(async () => assert((await this.run(`node list ${ring} -o json`)).includes(`"${node}"`)));
  }

  /** Starts `annulus ui` and returns its URL. */
  async startDashboard() {
    for await (const line of createInterface(this.start('ui', 'ui --listen 127.0.0.1:0').stdout)) return line;
    assert.fail('annulus ui printed no URL');
  }

  async stop() {
    await Promise.all([...this.#processes.keys()].map((name) => this.kill(name)));
    rmSync(this.#directory, { recursive: true });
  }
}

/** Opens a page in the browser that CHROMIUM names, or else in the Chromium on PATH. */
export async function openBrowser() {
  const candidates = (process.env.PATH ?? '')
    .split(delimiter)
    .flatMap((dir) => [join(dir, 'chromium'), join(dir, 'chromium-browser')]);
  const executablePath =
    process.env.CHROMIUM ?? candidates.find(existsSync) ?? assert.fail('install Chromium, or set CHROMIUM to its path');
  const args = [
    '--disable-gpu',
    '--disable-quic',
    '--disable-background-networking',
    '--disable-component-update',
    '--disable-sync',
  ];
  const browser = await chromium.launch({ executablePath, args });
  const page = await browser.newPage({ viewport: { width: 1360, height: 900 } });
  page.setDefaultTimeout(TIMEOUT_MS);
  return { browser, page };
}
