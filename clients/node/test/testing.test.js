import assert from 'node:assert/strict';
import { test } from 'node:test';

import { CallError, Client, NoOwner, Router } from 'annulus';
import { TestRing } from 'annulus/testing';

const ownersOf = (ring) => Array.from({ length: ring.table().slotCount }, (_, slot) => ring.table().nodesOf(slot)[0].nodeId);

test('a test ring has every method of a client', () => {
  for (const name of Object.getOwnPropertyNames(Client.prototype)) assert.ok(name in TestRing.prototype, name);
});

test('a join moves a fair share of slots, only to the new member, and its removal moves them back', () => {
  const ring = new TestRing(['a', 'b'], { slotBits: 11 });
  const before = ownersOf(ring);
  ring.join({ nodeId: 'c', weight: 200, service: '127.0.0.1:9003' });
  const moved = ownersOf(ring).filter((owner, slot) => owner !== before[slot]);
  assert.deepEqual(new Set(moved), new Set(['c']));
  assert.ok(Math.abs(moved.length - 1_024) < 100, `${moved.length}`);
  ring.remove('c');
  assert.deepEqual([ownersOf(ring), ring.lookup('k').epoch], [before, 3n]);
});

test('a member that is down keeps its slots and is tried last', () => {
  const ring = new TestRing(['a', 'b', 'c', 'd'], { rf: 3 });
  const { nodeId } = ring.lookup('k').owner;
  ring.markDown(nodeId);
  assert.deepEqual([ring.lookup('k').owner.nodeId, ring.lookup('k').toTry[2].nodeId], [nodeId, nodeId]);
  ring.markUp(nodeId);
  assert.equal(ring.lookup('k').toTry[0].nodeId, nodeId);
});

test('changes and waits follow a test ring until it is closed', async () => {
  const ring = new TestRing([]);
  assert.throws(() => ring.lookup('k'), NoOwner);
  assert.equal(await ring.waitFor(2, 1), false);
  const [changes, waiting] = [ring.changes(), ring.waitFor(2)];
  ring.join('a');
  assert.deepEqual([(await changes.next()).value.joined, await waiting], [['a'], true]);
  const next = changes.next();
  await ring.close();
  assert.ok((await next).done);
});

test('slots that left and returned in skipped epochs count as moved', async () => {
  const ring = new TestRing(['a', 'b'], { slotBits: 4 });
  const changes = ring.changes();
  ring.markDown('a');
  assert.deepEqual((await changes.next()).value.moved, []);
  ring.join('c');
  ring.remove('c');
  assert.equal((await changes.next()).value.moved.length, 16);
});

test('the router follows a test ring to the next owner', async () => {
  const ring = new TestRing(['a', 'b']);
  const first = ring.lookup('k').owner.nodeId;
  const served = await new Router(ring).call('k', ({ member }) => {
    if (member.nodeId !== first) return member.nodeId;
    setImmediate(() => ring.remove(first));
    throw new CallError('stale', { epoch: 2 });
  });
  assert.equal(served, ring.lookup('k').owner.nodeId);
});

test('an invalid change is named and leaves the test ring as it was', () => {
  const ring = new TestRing(['a']);
  assert.throws(() => ring.join('a'), /a is already a member/);
  assert.throws(() => ring.join({ nodeId: 'b', service: 'nowhere' }), /service/);
  assert.throws(() => ring.markDown('b'), /b is not a member/);
  assert.throws(() => new TestRing(['a'], { rf: 0 }), /rf/);
  assert.equal(ring.status().place.epoch, 1n);
});
