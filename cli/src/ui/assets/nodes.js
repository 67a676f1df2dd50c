// The node table: state, share and load.

/** @import { Measure, Ring, RingNode } from './types.js' */
/** @import { Column } from './table.js' */

import { badge, bar, button, card, h, note } from './dom.js';
import { bytes, compareNames, count, percent, rate, UNKNOWN } from './format.js';
import { table } from './table.js';

/** @type {{ measure: Measure, title: string, total: string, format: typeof count }[]} */
export const MEASURES = [
  { measure: 'keys', title: 'Keys', total: 'Keys, all replicas', format: count },
  { measure: 'bytes', title: 'Data', total: 'Data, all replicas', format: bytes },
  { measure: 'requests_per_second', title: 'Requests/s', total: 'Requests/s', format: rate },
];

/**
 * Returns the node's liveness if it is not up, and otherwise its lifecycle state.
 * @param {RingNode} node
 */
export function nodeState(node) {
  if (node.word && node.word !== 'up') return node.word;
  if (node.state === 'removed') return node.state;
  if (!node.down && (node.reach === 'unreachable' || node.reach === 'unknown')) return node.reach;
  // A new leader presumes that a member is up until its down time has passed.
  if (node.word) return node.heard_ms_ago === null ? 'unknown' : node.state;
  if (node.down) return 'down';
  return node.linked === false ? 'offline' : node.state;
}

/**
 * Ranks the nodes that need attention first.
 * @param {RingNode} node
 */
function rank(node) {
  if (!node.member) return 3;
  if (nodeState(node) !== node.state) return 0;
  return node.state === 'active' ? 2 : 1;
}

/**
 * A node's name, as a button that selects it.
 * @type {(view: URLSearchParams, node: string) => Element}
 */
export function nodeButton(view, node) {
  const selected = node === view.get('node');
  return button('node', selected ? '' : node, node, { 'aria-pressed': String(selected) });
}

/** @param {RingNode} node */
function stateCell(node) {
  const state = nodeState(node);
  const lifecycle = state !== node.state && node.state !== 'active' && badge(node.state);
  return [badge(state), ' ', lifecycle, node.problem && note(node.problem)];
}

/** @param {RingNode} node */
function hottestCell(node) {
  const slots = (node.load?.hot_ranges ?? []).map((hot) => `${hot.slot} (${rate(hot.requests_per_second)}/s)`);
  return h('span', { title: slots.join('\n') }, slots[0] ?? UNKNOWN);
}

/** @type {(view: URLSearchParams, ring: Ring) => Element} */
export function nodesCard(view, ring) {
  const filter = view.get('nodes.filter') ?? '';
  const terms = filter.toLowerCase().split(/\s+/);
  const nodes = ring.nodes
    .filter((node) => {
      const text = `${node.node} ${node.zone} ${nodeState(node)} ${node.endpoint}`.toLowerCase();
      return terms.every((term) => text.includes(term));
    })
    .sort((a, b) => rank(a) - rank(b) || compareNames(a.node, b.node));
  const replicas = ring.nodes.reduce((sum, node) => sum + node.replica_ranges, 0) || 1;

  /** @type {(title: string, figure: (node: RingNode) => import('./format.js').Figure, format: typeof count) => Column<RingNode>} */
  const gauge = (title, figure, format) => {
    const value = (/** @type {RingNode} */ node) => Number(figure(node) ?? -1);
    const max = Math.max(0, ...ring.nodes.map(value));
    return {
      title,
      numeric: true,
      sort: value,
      cell: (node) => (value(node) < 0 ? UNKNOWN : bar(format(value(node)), value(node), max)),
    };
  };
  /** @type {Column<RingNode>[]} */
  const columns = [
    { title: 'Node', sort: (node) => node.node, cell: ({ node }) => nodeButton(view, node) },
    { title: 'Zone', sort: (node) => node.zone, cell: (node) => h('span', { class: 'nowrap' }, node.zone) },
    { title: 'State', sort: nodeState, cell: stateCell },
    { title: 'Endpoint', cell: (node) => h('span', { class: 'muted' }, node.endpoint) },
    { title: 'Weight', numeric: true, sort: (node) => node.weight, cell: (node) => node.weight },
    {
      title: 'Owned slots',
      numeric: true,
      sort: (node) => node.owned_ranges,
      cell: (node) => count(node.owned_ranges),
    },
    gauge('Share', (node) => node.replica_ranges / replicas, percent),
    ...MEASURES.map(({ measure, title, format }) => gauge(title, (node) => node.load?.[measure], format)),
    {
      title: 'Hottest slot',
      numeric: true,
      sort: (node) => node.load?.hot_ranges[0]?.requests_per_second ?? -1,
      cell: hottestCell,
    },
  ];
  return card(
    'Nodes',
    h('input', {
      type: 'search',
      name: 'nodes.filter',
      value: filter,
      size: 26,
      placeholder: 'Filter by name, zone or state',
      'aria-label': 'Filter nodes',
    }),
    nodes.length > 0
      ? table(view, 'nodes', nodes, columns)
      : note(filter ? 'No node matches the filter.' : 'No node has registered.'),
  );
}
