// Draws a ring. From the outside in: zones, nodes by their share of the replicas, the hash space
// colored by owner, and the moving slots. Angles are in turns, clockwise from the top.

/** @import { Layout, Resource, Ring } from './types.js' */

import { read, ringPath } from './api.js';
import { card, h, note, svg, warning } from './dom.js';
import { compareNames, count, percent, plural } from './format.js';
import { nodeState } from './nodes.js';

/** @typedef {{ node: string, zone: string, size: number, state?: string }} Share */
/** @typedef {[inner: number, outer: number]} Band */

/** @type {Record<string, Band>} */
const BANDS = { zones: [229, 234], nodes: [176, 225], slots: [136, 162], moving: [116, 132] };
/** The hash space is drawn in at most this many arcs, each about a pixel wide. */
const RESOLUTION = 1024;
/** Red and amber are reserved for node states. */
const HUES = [255, 180, 305, 140, 220, 340, 280, 115];
export const MOVING = '#f2a01d';
const DOWN = '#f0525c';
const UNSTABLE = '#98a2b3';
/** @type {Record<string, string | undefined>} */
const STATE_COLORS = {
  joining: MOVING,
  copying: MOVING,
  catching_up: MOVING,
  draining: MOVING,
  down: DOWN,
  unreachable: DOWN,
  suspect: UNSTABLE,
  offline: UNSTABLE,
  unknown: UNSTABLE,
  recovering: UNSTABLE,
  maintenance: UNSTABLE,
};

/** @type {(turn: number, radius: number) => string[]} */
const point = (turn, radius) =>
  [Math.sin(turn * 2 * Math.PI), -Math.cos(turn * 2 * Math.PI)].map((unit) => (unit * radius).toFixed(2));

/** @type {(from: number, to: number, band: Band) => string} */
function sector(from, to, [inner, outer]) {
  // SVG does not draw an arc whose ends coincide.
  const end = Math.min(to, from + 0.9999);
  const large = Number(end - from > 0.5);
  return (
    `M${point(from, outer)}A${outer} ${outer} 0 ${large} 1 ${point(end, outer)}` +
    `L${point(end, inner)}A${inner} ${inner} 0 ${large} 0 ${point(from, inner)}Z`
  );
}

/**
 * Labels an arc if the text fits, along the arc or else across the node band.
 * @type {(text: string, from: number, to: number, radius: number, kind: 'label' | 'muted') => Element | false}
 */
function arcLabel(text, from, to, radius, kind) {
  const [middle, room, width] = [(from + to) / 2, (to - from) * 2 * Math.PI * radius, text.length * 8];
  let tilt = middle > 0.25 && middle < 0.75 ? 180 : 0;
  if (width > Math.min(room - 6, 170)) {
    if (kind !== 'label' || room < 9 || width > 48) return false;
    tilt = middle > 0.5 ? 90 : -90;
  }
  return svg(
    'text',
    {
      class: room < 15 ? `${kind} small` : kind,
      transform: `translate(${point(middle, radius)}) rotate(${middle * 360 + tilt})`,
    },
    text,
  );
}

/** @type {(zone: number, shade: number) => string} */
const zoneColor = (zone, shade) => `oklch(${[0.67, 0.8, 0.73][shade % 3]} 0.115 ${HUES[zone % HUES.length]})`;

/**
 * Draws the zone and node bands. Nodes of size 0 are not drawn but keep their color, so that two
 * drawings of the same nodes can be compared.
 * @param {Share[]} shares
 * @param {string} [selected]
 */
export function nodeBands(shares, selected) {
  const zones = [...new Set(shares.map(({ zone }) => zone))].sort(compareNames);
  const total = shares.reduce((sum, { size }) => sum + size, 0);
  const zoneGap = Math.min(0.008, 0.1 / zones.length);
  /** @type {Map<string, string>} */
  const colors = new Map();
  const [arcs, overlays] = [svg('g'), /** @type {(Element | false)[]} */ ([])];
  let turn = zoneGap / 2;
  zones.forEach((zone, index) => {
    const start = turn;
    const nodes = shares.filter((share) => share.zone === zone).sort((a, b) => compareNames(a.node, b.node));
    nodes.forEach(({ node, size, state = '' }, shade) => {
      colors.set(node, state === 'down' ? DOWN : zoneColor(index, shade));
      if (size === 0) return;
      const from = turn;
      turn += (size / total) * (1 - zoneGap * zones.length);
      const narrow = turn - from < 0.004;
      const gap = narrow ? 0 : 0.0005;
      const fill = STATE_COLORS[state] ?? colors.get(node);
      const d = sector(from + gap, turn - gap, BANDS.nodes);
      const title = svg('title', {}, [node, zone, state].filter(Boolean).join(' · '));
      arcs.append(svg('path', { d, fill, 'data-node': node, class: selected && node !== selected && 'dimmed' }, title));
      overlays.push(arcLabel(node, from, turn, 200, 'label'));
      if (narrow && (STATE_COLORS[state] || node === selected)) {
        const [cx, cy] = point((from + turn) / 2, 170);
        overlays.push(svg('circle', { cx, cy, r: 4.5, fill }));
      }
    });
    if (turn > start) {
      overlays.push(
        svg('path', { d: sector(start, turn, BANDS.zones), fill: zoneColor(index, 0) }),
        arcLabel(zone, start, turn, 247, 'muted'),
      );
    }
    turn += zoneGap;
  });
  return { drawing: svg('g', {}, arcs, overlays), colors };
}

/**
 * Draws the hash space. Where an arc spans several slots it has the color of the last one, but a
 * moving slot or a slot of the selected node always shows.
 * @param {Layout} layout
 * @param {Map<string, string>} colors
 * @param {string} [selected]
 */
function slotBands({ slot_bits: bits, runs, nodes }, colors, selected) {
  const size = Math.min(2 ** bits, RESOLUTION);
  const width = 2 ** bits / size;
  const [fills, moving] = [Array(size).fill(''), Array(size).fill(0)];
  runs.forEach(([first, owner, moves], index) => {
    const end = runs[index + 1]?.[0] ?? 2 ** bits;
    const node = nodes[owner]?.node;
    for (let arc = Math.floor(first / width); arc * width < end; arc++) {
      if (!selected || node === selected) fills[arc] = colors.get(node) ?? DOWN;
      if (moves) moving[arc] += (Math.min(end, (arc + 1) * width) - Math.max(first, arc * width)) / width;
    }
  });
  /** @type {Map<string, string>} */
  const paths = new Map();
  for (const [from, to, fill] of spans(fills)) paths.set(fill, (paths.get(fill) ?? '') + sector(from, to, BANDS.slots));
  const [inner, outer] = BANDS.moving;
  const ticks = [...spans(moving)].map(([from, to, part]) =>
    sector(from, to, [outer - (outer - inner) * Math.max(part, 0.4), outer]),
  );
  return svg(
    'g',
    {},
    svg('path', { class: 'track', d: sector(0, 1, BANDS.slots) }),
    [...paths].map(([fill, d]) => svg('path', { d, fill })),
    ticks.length > 0 && svg('path', { class: 'moving', fill: MOVING, d: ticks.join('') }),
  );
}

/**
 * Merges equal neighbors into spans of the circle, and skips empty values.
 * @template T
 * @param {T[]} values
 * @returns {Generator<[from: number, to: number, value: T]>}
 */
function* spans(values) {
  for (let start = 0, end = 1; end <= values.length; end++) {
    if (values[end] === values[start]) continue;
    if (values[start]) yield [start / values.length, end / values.length, values[start]];
    start = end;
  }
}

/**
 * @param {string[]} lines The text in the center, headline first.
 * @param {import('./dom.js').Child[]} layers
 * @param {import('./dom.js').Attributes} [attributes]
 */
export function figure(lines, layers, attributes) {
  const captions = lines.map((line, index) => {
    const y = (index - (lines.length - 1) / 2) * 20 - (index === 0 ? 6 : 0);
    const limit = index === 0 ? 15 : 28;
    const text = line.length > limit ? `${line.slice(0, limit - 8)}…${line.slice(-7)}` : line;
    return svg('text', { y, class: index === 0 ? 'headline' : 'muted' }, text);
  });
  return svg(
    'svg',
    { class: 'ring', viewBox: '-260 -260 520 520', role: 'img', 'aria-label': lines.join(', '), ...attributes },
    layers,
    captions,
  );
}

/** @type {(fill: string, text: string) => Element} */
export const legendItem = (fill, text) =>
  h(
    'li',
    {},
    svg('svg', { class: 'swatch', 'aria-hidden': 'true' }, svg('rect', { width: 10, height: 10, rx: 3, fill })),
    text,
  );

/**
 * The slots that the transition has yet to move. External and exclusive rings switch theirs a few at a time.
 * @type {(ring: Ring, layout: Layout | null) => number | undefined}
 */
function movingSlots(ring, layout) {
  if (ring.external) return ring.external.remaining_slots;
  if (!ring.exclusive) return ring.transition?.changed_ranges;
  const end = (/** @type {number} */ run) => layout?.runs[run + 1]?.[0] ?? 2 ** ring.slot_bits;
  return layout?.runs.reduce((sum, [first, , moving], run) => sum + moving * (end(run) - first), 0);
}

/** @type {(view: URLSearchParams, ring: Ring, lookup: { form: Element, slot?: number }) => Element} */
export function ringCard(view, ring, { form, slot }) {
  if (!ring.founded)
    return card('Ring', null, note('This ring is not bootstrapped. See `annulus ring bootstrap --help`.'));
  /** @type {Resource<Layout>} */
  const layout = read(ringPath(ring, 'layout'), { isCurrent: ({ checksum }) => checksum === ring.checksum });
  const members = ring.nodes.filter((node) => node.member);
  const replicas = members.reduce((sum, node) => sum + node.replica_ranges, 0) || 1;
  const selected = ring.nodes.find(({ node }) => node === view.get('node'));
  // A joining node has no replicas yet, but should be visible.
  const minimum = Math.min(replicas / members.length, replicas / 30);
  const shares = members.map((node) => ({
    node: node.node,
    zone: node.zone,
    size: node.replica_ranges || minimum,
    state: nodeState(node),
  }));
  const { drawing, colors } = nodeBands(shares, selected?.node);
  const slots = 2 ** ring.slot_bits;
  const lines = selected
    ? [
        selected.node,
        `${selected.zone} · ${nodeState(selected).replace('_', ' ')}`,
        `${percent(selected.replica_ranges / replicas)} of replicas`,
        `owns ${plural(selected.owned_ranges, 'slot')}`,
      ]
    : [ring.ring, plural(members.length, 'node'), plural(slots, 'slot')];
  if (!selected && ring.transition) lines.push(`${count(movingSlots(ring, layout.data))} moving`);
  const [cx, cy] = point(((slot ?? 0) + 0.5) / slots, 149);
  const marker = slot !== undefined && svg('circle', { class: 'marker', cx, cy, r: 8 });
  return card(
    'Ring',
    note(`${ring.strategy} layout`),
    form,
    figure(lines, [drawing, layout.data && slotBands(layout.data, colors, selected?.node), marker], {
      tabindex: 0,
      'aria-description': 'The left and right arrow keys select a node.',
    }),
    h(
      'ul',
      { class: 'row legend muted' },
      h('li', {}, 'Outer: nodes by share of replicas. Inner: slots in hash order, by owner.'),
      legendItem(MOVING, 'Moving'),
      legendItem(DOWN, 'Down or unreachable'),
      legendItem(UNSTABLE, 'Suspect, unknown, recovering or in maintenance'),
    ),
    !layout.data && layout.error && warning(layout.error),
  );
}
