// Headline figures, the findings of `annulus check`, and the servers.

/** @import { Cluster, Report, Resource, Ring, Server, Skew } from './types.js' */

import { isFromLeader, read, readCluster, staleness } from './api.js';
import { badge, card, h, note, placeholder, prose, stat } from './dom.js';
import { count, plural, UNKNOWN } from './format.js';
import { MEASURES } from './nodes.js';
import { paginate, table } from './table.js';

/** @type {Record<string, string>} */
const VERDICTS = { ok: 'Healthy', notice: 'Notice', warning: 'Warning', critical: 'Critical' };

/** @type {Record<string, string>} */
const SERVER_STATES = {
  server_down: 'down',
  server_slow: 'slow',
  server_lagging: 'lagging',
  server_diverged: 'diverged',
};

/** @type {() => Resource<Report>} */
function readReport() {
  const report = read('check', { maxAge: 30_000 });
  const cluster = readCluster();
  // A check takes longer to notice an outage than the other queries do, so only a critical verdict outlasts them.
  if (report.data?.status === 'critical') return report;
  if (staleness()) return { data: null, error: cluster.error ?? 'The health is unknown while the data is stale.' };
  return cluster.data ? report : { data: null, error: cluster.error };
}

/** @type {(ring: Ring) => Report['members']} */
const checkedMembers = (ring) => (readReport().data?.members ?? []).filter((member) => member.ring === ring.ring);

/**
 * Returns `ring` with what `annulus check` has found of each member. Nothing else vouches for an external store.
 * @type {(ring: Ring) => Ring}
 */
export function withReachability(ring) {
  const found = new Map(checkedMembers(ring).map(({ node, reach }) => [node, reach]));
  for (const { code, node } of ring.conditions) {
    if (code === 'owner_unreachable' && node) found.set(node, 'unreachable');
  }
  const unchecked = ring.external ? 'unknown' : undefined;
  const nodes = ring.nodes.map((node) => (node.member ? { ...node, reach: found.get(node.node) ?? unchecked } : node));
  return { ...ring, nodes };
}

/** @type {(skew: Skew) => string} */
function describeSkew({ max_node, max_over_mean }) {
  const excess = Math.round((max_over_mean - 1) * 100);
  return excess > 0 ? `${max_node} is ${count(excess)}% above average` : 'spread evenly';
}

/** @type {(ring: Ring, cluster: Cluster) => Element} */
export function summary(ring, cluster) {
  const report = readReport().data;
  const members = ring.nodes.filter((node) => node.member && node.state !== 'removed');
  // These figures come from the same observation as the verdict.
  const checked = checkedMembers(ring);
  const [up, maintained] = ['up', 'maintenance'].map((state) => checked.filter(({ reach }) => reach === state).length);
  const isUpKnown = isFromLeader() && checked.length > 0;
  const kind = (ring.exclusive && 'exclusive') || (ring.external && 'external') || ring.kind;
  const load = MEASURES.map(({ measure, total, format }) => {
    const known = members.flatMap((node) => node.load?.[measure] ?? []).map(Number);
    const skew = ring.skew[measure === 'requests_per_second' ? 'requests' : measure];
    if (known.length === 0) return stat(total, UNKNOWN, 'not reported');
    return stat(total, format(known.reduce((a, b) => a + b)), [
      skew && note(describeSkew(skew)),
      known.length < members.length &&
        h('p', { class: 'partial' }, `${count(known.length)} of ${count(members.length)} nodes reporting`),
    ]);
  });
  return h(
    'dl',
    { class: 'stats' },
    stat(
      'Cluster',
      report ? h('span', { class: `value ${report.status}` }, VERDICTS[report.status]) : UNKNOWN,
      `${plural(cluster.servers.length, 'server')} · ${cluster.leader_id ? `leader ${cluster.leader_id}` : 'no leader'}`,
    ),
    stat('Nodes up', isUpKnown ? `${count(up)} / ${count(checked.length)}` : `${UNKNOWN} / ${count(members.length)}`, [
      plural(new Set(members.map((node) => node.zone)).size, 'zone'),
      maintained > 0 && ` · ${count(maintained)} in maintenance`,
    ]),
    stat('Epoch', ring.epoch, `${kind} · rf ${ring.rf}, w ${ring.w}, r ${ring.r}`),
    !ring.external && load,
  );
}

/** @param {URLSearchParams} view */
export function healthCard(view) {
  const resource = readReport();
  if (!resource.data) return card('Health', null, placeholder(resource));
  const { checks, findings } = resource.data;
  const criticalFirst = findings.toSorted(
    (a, b) => Number(b.severity === 'critical') - Number(a.severity === 'critical'),
  );
  const { items, pager } = paginate(view, 'findings', criticalFirst, 3);
  const callouts = items.map(({ severity, ring, message, remedy }) =>
    h(
      'li',
      { class: `callout ${severity}` },
      h('p', {}, h('strong', {}, VERDICTS[severity], ring && ` in ${ring}`, ': '), prose(message)),
      note(remedy),
    ),
  );
  const results = checks.flatMap(({ name, status, summary }) => [
    h('dt', {}, name),
    h('dd', {}, badge(status)),
    h('dd', { class: 'muted' }, summary),
  ]);
  return card(
    'Health',
    note(plural(findings.length, 'finding')),
    callouts.length > 0 && h('ul', { class: 'stack' }, callouts),
    pager,
    h('dl', { class: 'checks' }, results),
  );
}

/** @type {(view: URLSearchParams, cluster: Cluster) => Element} */
export function serversCard(view, cluster) {
  const findings = readReport().data?.findings ?? [];
  /** @param {Server} server */
  const state = ({ id, trouble, diverged }) => {
    if (diverged) return 'diverged';
    // Only a leader that responds can confirm that the servers are up.
    if (staleness()) return 'unknown';
    // The findings are polled separately, and this table must not contradict them.
    const finding = findings.find(({ code, server }) => code in SERVER_STATES && server === id);
    if (finding) return SERVER_STATES[finding.code];
    return trouble ? 'suspect' : 'healthy';
  };
  /** @param {Server} server */
  const role = (server) => {
    if (server.id === cluster.leader_id) return 'leader';
    return server.voter ? 'voter' : 'learner';
  };
  return card(
    'Servers',
    note(`term ${cluster.term} · feature level ${cluster.feature_level}`),
    table(view, 'servers', cluster.servers, [
      { title: 'Server', cell: (server) => server.id },
      { title: 'Endpoint', cell: (server) => server.endpoint },
      { title: 'Role', cell: role },
      { title: 'State', cell: (server) => badge(state(server)) },
      { title: 'Log index', numeric: true, cell: (server) => count(server.matched_index) },
    ]),
  );
}
