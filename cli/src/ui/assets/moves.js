// The moves of an external ring, and its movers.

/** @import { Move, Ring } from './types.js' */

import { isFromLeader } from './api.js';
import { badge, card, h, note } from './dom.js';
import { count, duration, plural, UNKNOWN } from './format.js';
import { table } from './table.js';

/** @param {Move} move */
const stateCell = ({ state, waiting_for: reason, fenced_ms: fenced }) => [
  badge(state),
  fenced !== null && h('p', { class: 'callout warning' }, `Fenced for ${duration(fenced)}`),
  reason && note(reason),
];

/**
 * Only the first of `moves` with an error quotes it, because one stopped store fails many moves alike.
 * @type {(move: Move, moves: Move[]) => import('./dom.js').Child[]}
 */
function errorCell(move, moves) {
  const { failures, failed_task: task, error } = move;
  if (failures === 0) return [UNKNOWN];
  const first = moves.find((other) => other.failures > 0 && other.error === error) ?? move;
  return [
    first === move || !error ? h('bdi', { class: 'verbatim' }, error) : `Same as move ${first.id}`,
    note(`${plural(failures, 'failure')}, last in ${task}`),
  ];
}

/** @type {(view: URLSearchParams, ring: Ring) => Element[]} */
export function moveCards(view, ring) {
  if (!ring.external) return [];
  const { moves, movers, move_count: total } = ring.external;
  /** @type {import('./table.js').Column<Move>[]} */
  const columns = [
    { title: 'Move', cell: (move) => move.id },
    { title: 'Task', cell: (move) => move.task },
    { title: 'Source', cell: (move) => move.source ?? UNKNOWN },
    { title: 'Target', cell: (move) => move.target ?? UNKNOWN },
    {
      title: 'Slots',
      numeric: true,
      cell: (move) => h('span', { title: move.slots + (move.omitted_slots ? ',..' : '') }, count(move.slot_count)),
    },
    { title: 'State', cell: stateCell },
    { title: 'Mover', cell: (move) => h('bdi', {}, move.mover ?? UNKNOWN) },
    { title: 'Last error', cell: (move) => errorCell(move, moves) },
  ];
  return [
    card(
      'Moves',
      isFromLeader() && note(`${plural(movers.length, 'mover')} connected`),
      total > 0 ? table(view, 'moves', moves, columns, 8) : note('No move has a task left.'),
      total > moves.length && note(`\`annulus move list ${ring.ring}\` lists all ${count(total)} moves.`),
    ),
  ];
}
