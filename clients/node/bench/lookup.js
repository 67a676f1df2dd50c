/** What a lookup costs under each hash, and what it costs to take a snapshot or a delta in. `npm run bench` */

import { randomBytes } from 'node:crypto';

import { Current } from '../src/current.js';
import { NAMES } from '../src/hashes/index.js';
import * as messages from '../src/messages.js';
import { Table } from '../src/table.js';
import { deltaOf, publish, randomRing, randomSet, seeded } from '../test/history.js';

const KEYS = 2_000;
const ROUNDS = 20;
const EXPECT = { clusterId: null, ring: 'orders', held: null };
const random = seeded(1);

/** Nanoseconds of one call, the best of many runs: the others were disturbed. */
function cost(calls, run) {
  let best = Infinity;
  for (let time = 0; time < 20; time++) {
    const start = process.hrtime.bigint();
    run();
    best = Math.min(best, Number(process.hrtime.bigint() - start));
  }
  return best / calls;
}

/** Read at the end, so that no lookup is left out as unused. */
let sum = 0;
console.log(`lookup, 120 members, 2^14 slots, ns (Node ${process.version})`);
console.log('hash'.padEnd(18), ...['17 bytes', '64 bytes', '1,000 bytes'].map((text) => text.padStart(12)));
for (const hash of NAMES) {
  const table = Table.open(publish(randomRing(random, 120, 14, hash)).message, EXPECT);
  const row = [17, 64, 1_000].map((size) => {
    const keys = Array.from({ length: KEYS }, () => randomBytes(size));
    const rounds = size > 100 ? ROUNDS / 10 : ROUNDS;
    return cost(KEYS * rounds, () => {
      for (let round = 0; round < rounds; round++) for (const key of keys) sum += table.lookup(key).slot;
    });
  });
  console.log(hash.padEnd(18), ...row.map((ns) => ns.toFixed(0).padStart(12)));
}

/** Pairs of rings, by what the epoch between them changes. */
function epochsOf(ring) {
  const { members, sets } = ring;
  const half = [...sets.keys()].filter((slot) => slot % 2);
  const target = new Map(half.map((slot) => [slot, randomSet(random, members, 3)]));
  const moving = { ...ring, move: { step: messages.WRITING, rf: null, target } };
  const oneSlot = { sets: sets.with(1, target.get(1)) };
  const others = members.slice(1);
  const drained = { ...ring, sets: sets.map((set) => (set.includes(0) ? randomSet(random, others, 3) : set)) };
  return {
    'one slot': [ring, { ...ring, ...oneSlot }],
    'one slot, half of all moving': [moving, { ...moving, ...oneSlot }],
    'a member is down': [ring, { ...ring, members: members.with(0, { ...members[0], availability: 2 }) }],
    'a member leaves': [drained, { ...drained, members: others }],
    'half of all begin to move': [ring, moving],
    'half of all have moved': [moving, { ...ring, sets: sets.map((set, slot) => target.get(slot) ?? set) }],
  };
}

function timed(run) {
  const start = performance.now();
  run();
  return performance.now() - start;
}

/** Milliseconds of the delta from one ring to another, each time that a client goes there and back. */
function deltaTimes(runs, from, to) {
  const current = new Current('orders');
  let held = publish(from);
  current.offer(held.message);
  const follow = (ring) => {
    const next = publish(ring, held), delta = deltaOf(held, next);
    held = next;
    return timed(() => current.offerDelta(messages.DELTA.decode(delta)));
  };
  return Array.from({ length: runs }, () => [follow(to), follow(from)][0]);
}

function report(name, times) {
  const median = times.sort((left, right) => left - right)[times.length >> 1];
  console.log(`  ${name.padEnd(30)}${median.toFixed(1).padStart(8)}`);
}

console.log('\nfrom received bytes to a table, median ms, during which nothing else runs');
for (const [members, slotBits, runs] of [[120, 14, 21], [1_000, 17, 3], [10_000, 18, 3]]) {
  const ring = randomRing(random, members, slotBits);
  const bytes = messages.SNAPSHOT_BYTES.encode(publish(ring).message);
  console.log(`${members} members, 2^${slotBits} slots, ${new Set(ring.sets.map(String)).size} distinct replica sets`);
  const open = () => Table.open(messages.SNAPSHOT_BYTES.decode(bytes), EXPECT);
  report('a full snapshot', Array.from({ length: runs }, () => timed(open)));
  for (const [name, [from, to]] of Object.entries(epochsOf(ring))) report(name, deltaTimes(runs, from, to));
}
console.log(`\n(${sum})`);
