// The state that the dashboard shows for a node. "Nodes up" counts the members that show their lifecycle state.

import assert from 'node:assert/strict';
import { test } from 'node:test';

import { nodeState } from '../../cli/src/ui/assets/nodes.js';

/** @param {object} fields */
function stateOf(fields) {
  return nodeState(/** @type {Parameters<typeof nodeState>[0]} */ ({ state: 'active', word: 'up', ...fields }));
}

test('a member is not shown as up until the leader has had a heartbeat from it', () => {
  assert.equal(stateOf({ heard_ms_ago: null }), 'unknown');
  assert.equal(stateOf({ heard_ms_ago: '0' }), 'active');
  assert.equal(stateOf({ heard_ms_ago: null, word: 'down' }), 'down');
  assert.equal(stateOf({ heard_ms_ago: null, word: null }), 'active');
});
