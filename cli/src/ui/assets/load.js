// Each node's request rate over time. The servers keep no history, so the page records its own.

/** @import { Cluster, Ring } from './types.js' */

import { card, h, note, svg } from './dom.js';
import { compareNames, count, duration, plural, rate } from './format.js';
import { nodeButton } from './nodes.js';
import { table } from './table.js';

const SAMPLE_MS = 5000;
const HISTORY_MS = 15 * 60_000;
/** A longer time between two samples breaks the line. */
const GAP_MS = 3 * SAMPLE_MS;
const MIN_SPAN_MS = 60_000;
/** The drawing's own coordinates. The style sheet stretches it to fit. */
const SIZE = 1000;

/** @typedef {{ at: number, rates: Map<string, number> }} Sample */
/** @typedef {{ node: string, points: [at: number, rate: number][], now?: number, mean: number, peak: number }} Series */

/** @type {Map<string, Sample[]>} */
let histories = new Map();

/** @type {(ring: Ring, at: number) => Sample} */
function sample(ring, at) {
  const rates = new Map();
  for (const { node, member, load } of ring.nodes) {
    if (member && load?.requests_per_second != null) rates.set(node, Number(load.requests_per_second));
  }
  return { at, rates };
}

/**
 * Adds a sample to each ring that is due for one, and drops old samples and deleted rings.
 * @param {Cluster} cluster
 * @param {number} at When the data was fetched, in Unix milliseconds.
 */
export function recordLoad(cluster, at) {
  histories = new Map(
    cluster.rings.map((ring) => {
      const kept = (histories.get(ring.ring) ?? []).filter((old) => Math.abs(at - old.at) <= HISTORY_MS);
      if (at - (kept.at(-1)?.at ?? 0) >= SAMPLE_MS) kept.push(sample(ring, at));
      return [ring.ring, kept];
    }),
  );
}

/** @param {number[]} values */
const average = (values) => values.reduce((a, b) => a + b, 0) / values.length;

/**
 * Returns the members that have reported a rate, busiest first.
 * @type {(ring: Ring, samples: Sample[]) => Series[]}
 */
function seriesOf(ring, samples) {
  const all = ring.nodes.map(({ node }) => {
    /** @type {Series['points']} */
    const points = [];
    for (const { at, rates } of samples) {
      const value = rates.get(node);
      if (value !== undefined) points.push([at, value]);
    }
    const values = points.map(([, value]) => value);
    return { node, points, now: samples.at(-1)?.rates.get(node), mean: average(values), peak: Math.max(...values) };
  });
  return all
    .filter(({ points }) => points.length > 0)
    .sort((a, b) => (b.now ?? -1) - (a.now ?? -1) || compareNames(a.node, b.node));
}

/**
 * Rounds the top of the vertical axis up, so that it rarely changes.
 * @param {number} peak
 */
function axisTop(peak) {
  const unit = 10 ** Math.floor(Math.log10(Math.max(peak, 1)));
  return unit * ([1, 1.5, 2, 3, 4, 6, 8].find((step) => step * unit >= peak) ?? 10);
}

/**
 * @param {Ring} ring
 * @param {Sample[]} samples
 * @param {Series[]} series
 * @param {string | null} selected
 */
function chart(ring, samples, series, selected) {
  const end = samples[samples.length - 1].at;
  const span = Math.max(end - samples[0].at, MIN_SPAN_MS);
  const top = axisTop(Math.max(...series.map(({ peak }) => peak)));
  const x = (/** @type {number} */ at) => Math.round(SIZE * (1 - (end - at) / span));
  /** @param {Series['points']} points */
  const line = (points) =>
    points
      .map(([at, value], index) => {
        const position = `${x(at)} ${Math.round(SIZE * (1 - value / top))}`;
        // The empty segment draws a lone sample as a dot.
        return index > 0 && at - points[index - 1][0] <= GAP_MS ? `L${position}` : `M${position}h0`;
      })
      .join('');
  /** @type {Series['points']} */
  const means = samples
    .filter(({ rates }) => rates.size > 0)
    .map(({ at, rates }) => [at, average([...rates.values()])]);
  const rounds = (ring.balance?.rounds ?? [])
    .map(({ at_ms: at }) => x(Number(at)))
    .filter((at) => at >= 0 && at <= SIZE);
  const marked = series.find(({ node }) => node === selected) ?? series[0];
  const drawing = svg(
    'svg',
    {
      viewBox: `0 0 ${SIZE} ${SIZE}`,
      preserveAspectRatio: 'none',
      role: 'img',
      tabindex: 0,
      'aria-label': `Requests per second of ${plural(series.length, 'node')} over the last ${duration(span)}`,
      'aria-description': 'The left and right arrow keys select a node. The table below has the figures.',
    },
    svg('path', { class: 'grid', d: [0, SIZE / 2, SIZE].map((y) => `M0 ${y}H${SIZE}`).join('') }),
    svg('path', { class: 'round', d: rounds.map((at) => `M${at} 0V${SIZE}`).join('') }),
    // Sorted by name, so that the arrow keys keep their order while the load changes.
    series
      .toSorted((a, b) => compareNames(a.node, b.node))
      .map(({ node, points }) => svg('path', { 'data-node': node, d: line(points) }, svg('title', {}, node))),
    svg('path', { class: 'mean', d: line(means) }),
    svg('path', { class: 'marked', d: line(marked.points) }),
  );
  /** @type {(name: string, labels: string[]) => Element} */
  const axis = (name, labels) =>
    h(
      'div',
      { class: `${name} muted`, 'aria-hidden': 'true' },
      labels.map((label) => h('span', {}, label)),
    );
  /** @type {(name: string, label: string) => Element} */
  const key = (name, label) =>
    h(
      'li',
      {},
      svg('svg', { class: 'key', 'aria-hidden': 'true' }, svg('path', { class: name, d: 'M2 5H22' })),
      label,
    );
  return h(
    'div',
    { class: 'chart' },
    axis('rates', [top, top / 2, 0].map(rate)),
    drawing,
    axis('times', [`${duration(span)} ago`, `${duration(span / 2)} ago`, 'now']),
    h(
      'ul',
      { class: 'row legend muted' },
      key('marked', `${marked.node} (${marked.node === selected ? 'selected' : 'busiest'})`),
      key('', 'Other nodes'),
      key('mean', 'Mean'),
      key('round', 'Balancer moved slots'),
    ),
  );
}

/** @type {(view: URLSearchParams, ring: Ring) => Element} */
export function loadCard(view, ring) {
  const title = 'Requests per second';
  const samples = histories.get(ring.ring) ?? [];
  const series = seriesOf(ring, samples);
  if (series.length === 0) return card(title, null, note('No member has reported a request rate.'));
  return card(
    title,
    note(`recorded while this page is open, for up to ${count(HISTORY_MS / 60_000)} min`),
    chart(ring, samples, series, view.get('node')),
    table(
      view,
      'rates',
      series,
      [
        { title: 'Node', sort: (row) => row.node, cell: (row) => nodeButton(view, row.node) },
        { title: 'Now', numeric: true, sort: (row) => row.now ?? -1, cell: (row) => rate(row.now) },
        { title: 'Average', numeric: true, sort: (row) => row.mean, cell: (row) => rate(row.mean) },
        { title: 'Peak', numeric: true, sort: (row) => row.peak, cell: (row) => rate(row.peak) },
      ],
      5,
    ),
  );
}
