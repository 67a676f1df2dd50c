// Usage: node chat-client.js URL
// Types into the chat page until its standard input closes. It then prints what it sent and what the page shows.

import { setTimeout as sleep } from 'node:timers/promises';

import { openBrowser } from './harness.js';

const { browser, page } = await openBrowser();
page.setDefaultTimeout(120_000);
await page.goto(process.argv[2]);
const sent = [];
for (process.stdin.resume(); !process.stdin.readableEnded; await sleep(1_000)) {
  sent.push(`<b>${sent.length}</b>`);
  await page.getByLabel('Message').fill(`${sent.at(-1)}`);
  await page.keyboard.press('Enter');
}
await page.getByText(`${sent.at(-1)}`, { exact: true }).waitFor();
console.log(JSON.stringify({ sent, shown: await page.getByRole('listitem').allTextContents() }));
await browser.close();
