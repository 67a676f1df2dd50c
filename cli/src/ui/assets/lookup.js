// The key lookup form and its result.

/** @import { Placement, Resource, Ring } from './types.js' */

import { read, ringPath } from './api.js';
import { button, h, note, placeholder, select } from './dom.js';

/** Keys travel in the URL, in hexadecimal. */
const MAX_KEY_BYTES = 4096;

/** @type {(ring: Ring, key: string, encoding: string) => Resource<Placement>} */
function locate(ring, key, encoding) {
  const hex =
    encoding === 'hex'
      ? key
      : [...new TextEncoder().encode(key)].map((byte) => byte.toString(16).padStart(2, '0')).join('');
  if (hex.length > 2 * MAX_KEY_BYTES)
    return { data: null, error: `The key is longer than ${MAX_KEY_BYTES} bytes. See \`annulus lookup --help\`.` };
  if (!/^([0-9a-f]{2})+$/i.test(hex))
    return { data: null, error: 'A hex key needs two hexadecimal digits per byte, such as 00ff.' };
  return read(ringPath(ring, 'keys', hex), { isCurrent: ({ epoch }) => epoch === ring.epoch });
}

/** @type {(key: string, placement: Placement) => Element} */
function result(key, { slot, hash, replicas, moving }) {
  return h(
    'div',
    { class: 'callout info' },
    h('p', {}, h('code', {}, key), ` is in slot ${slot}, owned by `, h('strong', {}, replicas[0] ?? 'no node')),
    note(`Replicas ${replicas.join(', ')} · hash ${hash}`),
    moving && note(`Moving from ${moving.from.join(', ')} to ${moving.to.join(', ')}`),
  );
}

/**
 * Returns the form, and the slot to mark on the ring.
 * @param {URLSearchParams} view
 * @param {Ring} ring
 */
export function lookup(view, ring) {
  const [key, draft, encoding] = ['key', 'key.draft', 'key.encoding'].map((name) => view.get(name) ?? '');
  const found = key && key === draft ? locate(ring, key, encoding) : null;
  const input = h('input', {
    id: 'key',
    class: 'grow',
    name: 'key.draft',
    value: draft,
    placeholder: 'Key (press / to focus)',
    autocomplete: 'off',
    spellcheck: 'false',
    'aria-label': 'Key',
  });
  const encodings = select('key.encoding', 'Encoding', encoding, [
    ['', 'Text'],
    ['hex', 'Hex'],
  ]);
  const form = h(
    'form',
    { class: 'stack', role: 'search' },
    h('div', { class: 'row' }, input, encodings, button('key', draft, 'Look up', { type: 'submit' })),
    h('div', { role: 'status' }, found && (found.data ? result(key, found.data) : placeholder(found))),
  );
  return { form, slot: found?.data?.slot };
}
