/** Variants of the snapshot fixtures. Slot 0 is on a, b and c. Slot 3 is on a, and can move to c. */

import { setTimeout as sleep } from 'node:timers/promises';

import { MEMBER_SECTION, TARGET_SECTION } from '../src/messages.js';
import { NONE, pack } from '../src/packing.js';
import { bent, fixture, opened } from './common.js';

const steady = await fixture();
const moving = bent(await fixture('transition'), pack(Uint16Array.of(2, NONE, NONE)), 5, TARGET_SECTION);

export function tableOf({ epoch = 7n, step, down = '', services = [] } = {}) {
  let message = bent(step ? moving : steady, { epoch, transition: step ? { id: 1n, step, changedSlots: 1 } : null });
  [...'abc'].forEach((node, at) => {
    message = bent(message, { service: services[at], availability: down.includes(node) ? 2 : 1 }, at + 1, MEMBER_SECTION);
  });
  return opened(message);
}

function keyIn(slot) {
  const table = tableOf();
  for (let at = 0; ; at++) if (table.lookup(`k${at}`).slot === slot) return `k${at}`;
}

export const REPLICATED = keyIn(0);
export const MOVING = keyIn(3);

/** A client that holds the next table only after a refresh. */
export function scriptedClient(...tables) {
  return {
    table: () => tables[0],
    waitFor: async () => true,
    async refresh(table, timeoutMs = 0) {
      if (tables.length === 1) await sleep(timeoutMs);
      else if (table === tables[0]) tables.shift();
      return table !== tables[0];
    },
  };
}
