// The load balancer: its state, each node's load against its share, its plan and its recent rounds.

/** @import { Balance, BalanceNode, BalanceRound, Resource, Ring } from './types.js' */

import { read, ringPath } from './api.js';
import { badge, card, h, note, placeholder, prose, stat, warning } from './dom.js';
import { bytes, count, duration, plural, rate, ratio, time } from './format.js';
import { nodeButton } from './nodes.js';
import { table } from './table.js';

const PAGE_SIZE = 10;
/** The most pairs of nodes that a round's row names. */
const NAMED_TRANSFERS = 3;

/** @type {(by: string) => { load: string, share: string, amount: typeof rate }} */
function unitOf(by) {
  if (by === 'bytes') return { load: 'Size', share: 'Share', amount: bytes };
  if (by === 'keys') return { load: 'Keys', share: 'Share', amount: count };
  return { load: 'Load/s', share: 'Share/s', amount: rate };
}

/** @type {(load: number, node: BalanceNode) => number | null} */
const ofShare = (load, { share }) => (share > 0 ? load / share : null);

/** @type {(ring: Ring, balance: Balance, error: string | null) => Element} */
function stateCard(ring, balance, error) {
  const { mode, state, reason } = balance;
  const isOff = mode === 'off';
  return card(
    'Balancer',
    !isOff && state !== '' && [badge(state), note(`for ${duration(balance.state_ms)}`)],
    h(
      'dl',
      { class: 'stats' },
      stat('Mode', mode, !isOff && `by ${balance.by}, a round every ${duration(balance.every_ms)}`),
      stat('Skew', ratio(balance.skew), 'highest load / share'),
      stat('Expected', ratio(balance.expected_skew), 'after the planned moves'),
      stat('At best', ratio(balance.bound), 'under any placement'),
    ),
    isOff
      ? note(`To see what it would move, run \`annulus ring balance ${ring.ring} suggest\`.`)
      : reason !== '' && h('p', { class: 'callout' }, prose(reason)),
    ...balance.excluded.map(warning),
    error && warning(error),
  );
}

/** @type {(view: URLSearchParams, balance: Balance) => Element} */
function sharesCard(view, { by, nodes }) {
  const { load, share, amount } = unitOf(by);
  /**
   * @param {string} title
   * @param {(node: BalanceNode) => number | null} figure
   * @param {typeof rate} format
   * @returns {import('./table.js').Column<BalanceNode>}
   */
  const column = (title, figure, format) => ({
    title,
    numeric: true,
    sort: (node) => figure(node) ?? -1,
    cell: (node) => format(figure(node)),
  });
  const busiestFirst = nodes.toSorted((a, b) => (ofShare(b.load, b) ?? 0) - (ofShare(a.load, a) ?? 0));
  return card(
    'Load and share',
    note(by === 'requests' ? 'smoothed' : 'estimated'),
    table(
      view,
      'shares',
      busiestFirst,
      [
        {
          title: 'Node',
          sort: ({ node }) => node,
          cell: ({ node, slow }) => [nodeButton(view, node), ' ', slow && badge('slow')],
        },
        column(load, (node) => node.load, amount),
        column(share, (node) => node.share, amount),
        column('Ratio', (node) => ofShare(node.load, node), ratio),
        column('Expected', (node) => ofShare(node.expected_load, node), ratio),
      ],
      PAGE_SIZE,
    ),
  );
}

/** @type {(view: URLSearchParams, balance: Balance) => Element} */
function movesCard(view, { by, mode, moves }) {
  const { load, amount } = unitOf(by);
  const title = mode === 'suggest' ? 'Suggested moves' : 'Planned moves';
  if (moves.length === 0) return card(title, null, note('The latest round planned no moves.'));
  return card(
    title,
    note(plural(moves.length, 'slot')),
    table(
      view,
      'moves',
      moves.toSorted((a, b) => b.load - a.load),
      [
        { title: 'Slot', sort: (move) => move.slot, cell: (move) => move.slot },
        { title: 'From', sort: (move) => move.from, cell: (move) => move.from },
        { title: 'To', sort: (move) => move.to, cell: (move) => move.to },
        { title: load, numeric: true, sort: (move) => move.load, cell: (move) => amount(move.load) },
      ],
      PAGE_SIZE,
    ),
  );
}

/** @param {BalanceRound} round */
function transfersCell({ transfers, failure, dropped_keys: dropped }) {
  const named = transfers
    .toSorted((a, b) => b.from_ratio - a.from_ratio || b.slots.length - a.slots.length)
    .slice(0, NAMED_TRANSFERS)
    .map(({ slots, from, from_ratio: high, to, to_ratio: low }) =>
      h('p', {}, `${plural(slots.length, 'slot')} from ${from} (${ratio(high)}) to ${to} (${ratio(low)})`),
    );
  return [
    ...named,
    transfers.length > named.length && note(`and ${count(transfers.length - named.length)} more`),
    Boolean(failure) && warning(`Failed: ${failure}`),
    Number(dropped) > 0 && warning(`Lost ${plural(Number(dropped), 'key')}`),
  ];
}

/** @type {(view: URLSearchParams, rounds: BalanceRound[]) => Element} */
const roundsCard = (view, rounds) =>
  card(
    'Recent rounds',
    null,
    table(
      view,
      'rounds',
      rounds.toReversed(),
      [
        { title: 'Round', cell: (round) => round.id },
        { title: 'Time', cell: (round) => h('span', { class: 'muted nowrap' }, time(round.at_ms)) },
        { title: 'Skew', numeric: true, cell: (round) => ratio(round.skew) },
        { title: 'Expected', numeric: true, cell: (round) => ratio(round.expected_skew) },
        { title: 'Moved', numeric: true, cell: (round) => `${count(round.moved)} / ${count(round.planned)}` },
        { title: 'Moves, with each load / share', cell: transfersCell },
      ],
      PAGE_SIZE,
    ),
  );

/** @type {(view: URLSearchParams, ring: Ring) => Element[]} */
export function balanceCards(view, ring) {
  /** @type {Resource<Balance>} */
  const { data, error } = read(ringPath(ring, 'balance'));
  // The status of an external ring has no balancer until one is configured.
  if (!data || (error && !ring.balance)) {
    return [ring.balance ? stateCard(ring, ring.balance, error) : card('Balancer', null, placeholder({ error }))];
  }
  const cards = [stateCard(ring, data, null)];
  if (data.nodes.length > 0) {
    cards.push(h('div', { class: 'columns' }, sharesCard(view, data), movesCard(view, data)));
  }
  if (data.rounds.length > 0) cards.push(roundsCard(view, data.rounds));
  return cards;
}
