/** A table that is built on the previous one equals one that is built from its snapshot alone. */

import assert from 'node:assert/strict';
import { test } from 'node:test';
import { setImmediate } from 'node:timers/promises';
import { setFlagsFromString } from 'node:v8';
import { runInNewContext } from 'node:vm';

import { difference } from '../src/client.js';
import { Current } from '../src/current.js';
import * as delta from '../src/delta.js';
import { Refused } from '../src/index.js';
import { DELTA, SWITCHED, WRITING } from '../src/messages.js';
import { Malformed } from '../src/wire.js';
import { opened } from './common.js';
import { deltaOf, memberOf, publish, randomRing, randomSet, seeded } from './history.js';

/** @import { Random, Ring } from './history.js' */

const UNKNOWN_STATE = 99;

/** Changes of a ring, some of which make it invalid. @param {Ring} ring @param {Random} random */
function changesOf(ring, random) {
  const { members, sets, rf, move } = ring;
  const at = random(members.length), member = members[at], slot = random(sets.length);
  const others = members.toSpliced(at, 1);
  const newcomer = memberOf(random(300), `m${random(1e9)}`);
  const altered = (fields) => ({ members: members.with(at, { ...member, ...fields }) });
  const evicted = (set) => (set.includes(member.handle) ? randomSet(random, others, set.length) : set);
  const targetOf = (slots, size) => new Map(slots.map((slot) => [slot, randomSet(random, members, size)]));
  const newRf = 2 + random(3);
  const always = {
    join: () => ({ members: [...members, newcomer] }),
    replace: () => altered({ nodeId: newcomer.nodeId }),
    alter: () => altered({ state: 1 + random(6), availability: 1 + random(2), service: `s:${1 + random(9)}` }),
    unknownState: () => altered({ state: UNKNOWN_STATE }),
    joinInUnknownState: () => ({ members: [...members, { ...newcomer, state: UNKNOWN_STATE }] }),
    newHandle: () => altered({ handle: newcomer.handle }),
    vanish: () => ({ members: others }),
    leaveTable: () => ({ members: others, sets: sets.map(evicted) }),
    reassign: () => ({ sets: sets.with(slot, randomSet(random, members, random(rf + 1))) }),
    strayHandle: () => ({ sets: sets.with(slot, [newcomer.handle]) }),
    handleTwice: () => ({ sets: sets.with(slot, [member.handle, member.handle]) }),
    newTarget: () => ({ move: { step: WRITING, rf: null, target: targetOf([...sets.keys()].filter(() => random(3)), rf) } }),
  };
  if (move === null) {
    const slotBits = ring.slotBits === 11 ? 4 : 11;
    const converted = () => Array.from({ length: 2 ** slotBits }, (_, slot) => sets[slot % sets.length]);
    return {
      ...always,
      convert: () => ({ slotBits, sets: converted() }),
      newRf: () => ({ move: { step: WRITING, rf: newRf, target: targetOf([...sets.keys()], newRf) } }),
    };
  }
  const retargeted = (set) => ({ move: { ...move, target: new Map(move.target).set(slot, set) } });
  const finished = (set, slot) => (move.rf === null && random(4) === 0 && move.target.get(slot)) || set;
  return {
    ...always,
    step: () => ({ move: { ...move, step: [1, WRITING, 6, 9][random(4)] } }),
    switch: () => ({ move: { ...move, step: SWITCHED } }),
    finishSome: () => ({ sets: sets.map(finished) }),
    retarget: () => retargeted(randomSet(random, members, 2)),
    emptyTarget: () => retargeted([]),
    strayTarget: () => retargeted([newcomer.handle]),
    miscount: () => ({ move: { ...move, miscount: 1 } }),
    abort: () => ({ move: null }),
    settle: () => ({ rf: move.rf ?? rf, sets: sets.map((set, slot) => move.target.get(slot) ?? set), move: null }),
  };
}

function outcomeOf(open) {
  try {
    return { table: open() };
  } catch (error) {
    if (!(error instanceof Refused)) throw error;
    return { refusal: `${error.why}: ${error.message}` };
  }
}

/** Each slot's read set, order of attempts and write set, as positions in the table's own members. */
function setsOf(table) {
  const positions = new Map(table.snapshot.members.map((member, at) => [member, at]));
  const shift = BigInt(64 - table.snapshot.slotBits);
  const text = (members) => members.reduce((text, member) => `${text} ${positions.get(member)}`, '');
  return Array.from({ length: table.slotCount }, (_, slot) => {
    const nodes = table.nodesOf(slot);
    const toTry = nodes.length === 0 ? [] : table.lookupHash(BigInt(slot) << shift).toTry;
    return [nodes, toTry, table.writeSetOf(slot)].map(text).join();
  }).join('\n');
}

/** A client that holds the ring, and a function that publishes a change to it. @param {Ring} ring */
function following(ring) {
  const current = new Current('orders');
  let held = publish(ring);
  current.offer(held.message);
  const change = (fields) => {
    const next = publish({ ...held.ring, ...fields }, held);
    current.offerDelta(DELTA.decode(deltaOf(held, next)));
    held = next;
    return current.table;
  };
  return { current, change };
}

test('random deltas give the table or the refusal of their full snapshots', () => {
  const outcomes = new Set();
  for (const seed of [1, 2, 3, 4]) {
    const random = seeded(seed), current = new Current('orders');
    let held = publish(randomRing(random, 12, 11));
    current.offer(held.message);
    let full = opened(held.message), heldSets = setsOf(full);
    for (let round = 0; round < 70; round++) {
      const changes = Object.entries(changesOf(held.ring, random));
      const [name, change] = changes[random(changes.length)];
      const label = `seed ${seed}, round ${round}, ${name}`;
      const next = publish({ ...held.ring, ...change() }, held), bytes = deltaOf(held, next);
      const before = current.table;
      const expected = outcomeOf(() => opened(next.message, { held: before.place }));
      const found = outcomeOf(() => (bytes === null ? current.offer(next.message) : current.offerDelta(DELTA.decode(bytes))));
      assert.equal(found.refusal, expected.refusal, label);
      assert.deepEqual(before.snapshot, full.snapshot, label);
      outcomes.add(expected.refusal?.split(':')[0] ?? name);
      if (expected.refusal) {
        assert.equal(current.table, before, label);
        continue;
      }
      assert.ok(setsOf(before) === heldSets, `${label}: the previous table changed`);
      heldSets = setsOf(expected.table);
      assert.deepEqual(current.table.snapshot, expected.table.snapshot, label);
      assert.ok(setsOf(current.table) === heldSets, label);
      assert.deepEqual(difference(before, current.table), difference(full, expected.table), label);
      [held, full] = [next, expected.table];
    }
  }
  const wanted = ['join', 'leaveTable', 'alter', 'switch', 'finishSome', 'retarget', 'settle', 'convert', 'newRf'];
  assert.deepEqual([...wanted, 'sense', 'malformed', 'unknown_state'].filter((name) => !outcomes.has(name)), []);
});

test('a delta with a flipped byte is refused as its full snapshot is', () => {
  const ring = { ...randomRing(seeded(1), 5, 3), move: { step: WRITING, rf: null, target: new Map([[1, [0, 1]]]) } };
  const held = publish(ring);
  const bytes = deltaOf(held, publish({ ...ring, members: [...ring.members, memberOf(9)], sets: ring.sets.with(2, [9]) }, held));
  let refused = 0;
  for (let at = 0; at < bytes.length; at++) {
    const { current } = following(ring), { table } = current;
    let message;
    try {
      message = DELTA.decode(Buffer.from(bytes).fill(bytes[at] ^ 1, at, at + 1));
    } catch (error) {
      if (error instanceof Malformed) continue;
      throw error;
    }
    const { refusal } = outcomeOf(() => opened(delta.apply(table, message), { held: table.place }));
    assert.equal(outcomeOf(() => current.offerDelta(message)).refusal, refusal, `byte ${at}`);
    if (refusal) refused++;
  }
  assert.ok(refused > bytes.length / 2);
});

test('a member cannot leave while only an unchanged target names it', () => {
  const ring = randomRing(seeded(1), 5, 3);
  const move = { step: WRITING, rf: null, target: new Map([[1, [9]]]) };
  const { change } = following({ ...ring, members: [...ring.members, memberOf(9)], move });
  assert.throws(() => change({ members: ring.members }), /slot 1 names a handle that no member has/);
});

test('a finished slot is not moving, until its replicas differ again', () => {
  for (const step of [WRITING, SWITCHED]) {
    const ring = { ...randomRing(seeded(1), 5, 1), sets: [[0, 1], [0, 1]] };
    const { change } = following({ ...ring, move: { step, rf: null, target: new Map([[0, [2, 1]], [1, [3, 1]]]) } });
    const handles = (members) => members.map(({ handle }) => handle);
    const finished = change({ sets: [[2, 1], [0, 1]] });
    assert.deepEqual([...finished.snapshot.transition.slots], [1]);
    assert.deepEqual([...finished.snapshot.transition.flat], [3, 1, 0xffff]);
    assert.deepEqual([finished.nodesOf(0), finished.writeSetOf(0), finished.writeSetOf(1)].map(handles), [[2, 1], [2, 1], [0, 1, 3]]);
    const reopened = change({ sets: [[4, 1], [0, 1]] });
    assert.deepEqual([...reopened.snapshot.transition.slots], [0, 1]);
    assert.deepEqual(handles(reopened.writeSetOf(0)), [4, 1, 2]);
  }
});

test('a delta reuses the members, read sets and target that it leaves alone', () => {
  const ring = { ...randomRing(seeded(1), 12, 11), move: { step: WRITING, rf: null, target: new Map([[5, [0]]]) } };
  const { current, change } = following(ring), before = current.table;
  const after = change({ members: [...ring.members, memberOf(12, 'first')], sets: ring.sets.with(0, [12]) });
  assert.equal(after.snapshot.members[1], before.snapshot.members[0]);
  assert.equal(after.nodesOf(1), before.nodesOf(1));
  assert.equal(after.message.sections.at(-1), before.message.sections.at(-1));
  assert.equal(after.snapshot.transition.flat, before.snapshot.transition.flat);
});

test('a table keeps no earlier table or replaced read set in memory', async () => {
  setFlagsFromString('--expose-gc');
  const ring = randomRing(seeded(1), 12, 4, 'xxh3-64+tags');
  const { current, change } = following(ring);
  const replaced = ((table) => [table, table.snapshot, table.snapshot.flat, table.nodesOf(0)])(current.table).map(
    (value) => new WeakRef(value),
  );
  change({ sets: ring.sets.map(() => [0]) });
  // A weak reference holds its value until the current job ends.
  await setImmediate();
  runInNewContext('gc')();
  assert.deepEqual(replaced.filter((reference) => reference.deref() !== undefined), []);
  assert.equal(current.table.place.epoch, 2n);
});
