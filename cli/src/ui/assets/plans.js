// Saved plans, and the ring before and after the selected one.

/** @import { Outlook, Plan, PlanNode, Resource, Ring } from './types.js' */

import { read, ringPath } from './api.js';
import { badge, bar, button, card, h, note, placeholder, stat, warning } from './dom.js';
import { bytes, compareNames, count, duration, percent, plural, time } from './format.js';
import { figure, legendItem, MOVING, nodeBands } from './ring.js';
import { table } from './table.js';

/** @typedef {'before' | 'after'} Side */

/** @param {PlanNode} node */
function plannedState({ before, after }) {
  if (before.ranges === 0) return 'joining';
  return after.ranges === 0 ? 'draining' : '';
}

/** @type {(view: URLSearchParams, nodes: PlanNode[], side: Side, title: string) => Element} */
function drawing(view, nodes, side, title) {
  const selected = nodes.find(({ node }) => node === view.get('node'));
  const shares = nodes.map((node) => ({
    node: node.node,
    zone: node.zone,
    size: node[side].ranges,
    state: plannedState(node),
  }));
  const caption = selected
    ? [selected.node, `${percent(selected[side].share_ppm / 1e6)} of replicas`]
    : [plural(shares.filter(({ size }) => size > 0).length, 'node')];
  return figure([title, ...caption], [nodeBands(shares, selected?.node).drawing], { tabindex: 0 });
}

/** @type {(view: URLSearchParams, nodes: PlanNode[]) => Element} */
function nodeTable(view, nodes) {
  const max = Math.max(...nodes.flatMap(({ before, after }) => [before.share_ppm, after.share_ppm]));
  /** @type {(side: Side) => import('./table.js').Column<PlanNode>} */
  const share = (side) => ({
    title: `Share ${side}`,
    numeric: true,
    sort: (node) => node[side].share_ppm,
    cell: (node) => bar(percent(node[side].share_ppm / 1e6), node[side].share_ppm, max),
  });
  const mostAffectedFirst = nodes.toSorted(
    (a, b) => b.gained + b.lost - a.gained - a.lost || compareNames(a.node, b.node),
  );
  return table(view, 'moves', mostAffectedFirst, [
    { title: 'Node', sort: (node) => node.node, cell: (node) => node.node },
    { title: 'Zone', sort: (node) => node.zone, cell: (node) => node.zone },
    share('before'),
    share('after'),
    { title: 'Slots in', numeric: true, sort: (node) => node.gained, cell: (node) => count(node.gained) },
    { title: 'Slots out', numeric: true, sort: (node) => node.lost, cell: (node) => count(node.lost) },
    { title: 'Data before', numeric: true, cell: (node) => bytes(node.before.held?.bytes) },
    { title: 'Data after', numeric: true, cell: (node) => bytes(node.after.held?.bytes) },
  ]);
}

/** @type {(view: URLSearchParams, outlook: Outlook) => Element[]} */
function comparison(view, outlook) {
  /** @param {Record<Side, number>} counts */
  const change = ({ before, after }) => `${count(before)} → ${count(after)}`;
  return [
    h(
      'dl',
      { class: 'stats' },
      stat('Replicas to copy', count(outlook.copies)),
      stat('Estimated data', bytes(outlook.copied?.bytes)),
      stat('Minimum copy time', duration(outlook.copy_ms)),
      stat('Under-replicated slots', change(outlook.short_ranges)),
      stat('Slots in too few zones', change(outlook.unspread_ranges)),
    ),
    ...outlook.warnings.map(warning),
    h(
      'div',
      { class: 'row' },
      drawing(view, outlook.nodes, 'before', 'Before'),
      drawing(view, outlook.nodes, 'after', 'After'),
    ),
    h('ul', { class: 'row legend muted' }, legendItem(MOVING, 'Gains its first replicas, or loses all of them')),
    nodeTable(view, outlook.nodes),
  ];
}

/** @type {(view: URLSearchParams, ring: Ring, plan: Plan) => Element} */
function planCard(view, ring, { plan, state }) {
  /** @type {Resource<Plan>} */
  const resource = read(ringPath(ring, 'plans', plan));
  const outlook = resource.data?.outlook;
  const missing = resource.data
    ? note('The layout that this plan was made on is no longer stored.')
    : placeholder(resource);
  return card(
    `Plan ${plan}`,
    badge(state),
    state === 'stale' && warning('The layout has changed since this plan was made, so it cannot be committed.'),
    outlook ? comparison(view, outlook) : missing,
  );
}

/** @type {(view: URLSearchParams, ring: Ring) => Element[]} */
export function plansPage(view, ring) {
  /** @type {Resource<Plan[]>} */
  const resource = read(ringPath(ring, 'plans'));
  if (!resource.data) return [card('Saved plans', null, placeholder(resource))];
  const plans = resource.data.toReversed();
  if (plans.length === 0)
    return [card('Saved plans', null, note('There are no plans. See `annulus plan make --help`.'))];
  const selected = plans.find(({ plan }) => plan === view.get('plan')) ?? plans[0];
  /** @type {import('./table.js').Column<Plan>[]} */
  const columns = [
    {
      title: 'Plan',
      cell: ({ plan }) => button('plan', plan, `Plan ${plan}`, { 'aria-pressed': String(plan === selected.plan) }),
    },
    { title: 'Changes', cell: (plan) => plan.changes.join(', ') },
    { title: 'State', cell: (plan) => badge(plan.state) },
    { title: 'Created', cell: (plan) => time(plan.created_at_ms) },
    { title: 'Changed slots', numeric: true, cell: (plan) => count(plan.changed_ranges) },
  ];
  return [card('Saved plans', null, table(view, 'plans', plans, columns, 5)), planCard(view, ring, selected)];
}
