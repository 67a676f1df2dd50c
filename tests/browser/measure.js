// Usage: node measure.js URL
// Measures the time from an input to the next painted frame on a running dashboard.

import assert from 'node:assert/strict';

import { openBrowser } from './harness.js';

const CONTROLS = { sort: '[name="nodes.sort"]', select: 'td [name="node"]' };

const url = process.argv[2] ?? assert.fail('usage: node measure.js URL');
const { browser, page } = await openBrowser();
await page.goto(url);
await page.locator('.track').waitFor();
const loaded = await page.evaluate(() => Math.round(performance.now()));
console.log(`${await page.locator('[data-node]').count()} nodes drawn after ${loaded} ms`);
for (const [name, selector] of Object.entries(CONTROLS)) {
  const times = [];
  while (times.length < 41) {
    const time = await page.evaluate(async (selector) => {
      const start = performance.now();
      /** @type {HTMLElement} */ (document.querySelector(selector)).click();
      await new Promise((resolve) => requestAnimationFrame(() => setTimeout(resolve)));
      return Math.round(performance.now() - start);
    }, selector);
    times.push(time);
  }
  times.sort((a, b) => a - b);
  console.log(`${name}: median ${times[20]} ms, maximum ${times[40]} ms`);
}
await browser.close();
