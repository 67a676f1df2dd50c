// Usage: node main.js URL PROGRAM..
// Runs the programs' rounds concurrently, and prints a program's name after each of its rounds.

import { setTimeout as sleep } from 'node:timers/promises';

const PAUSE_MS = 100;
const [url, ...names] = process.argv.slice(2);

await Promise.all(
  names.map(async (name) => {
    const { connect } = await import(`./${name}.js`);
    const round = await connect(url);
    for (let n = 1; ; n++) {
      await round(n);
      process.stdout.write(`${name}\n`);
      await sleep(PAUSE_MS);
    }
  }),
);
