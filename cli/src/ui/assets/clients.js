// Epoch adoption by watchers and nodes.

/** @import { Adoption, Resource, Ring } from './types.js' */

import { isFromLeader, read, ringPath } from './api.js';
import { bar, card, h, note, placeholder, stat } from './dom.js';
import { count, duration, percent, UNKNOWN } from './format.js';
import { table } from './table.js';

/** @type {(ms: string | null) => string} */
const lastReport = (ms) => (ms === null ? UNKNOWN : `${duration(ms)} ago`);

/** @type {(view: URLSearchParams, ring: Ring) => Element[]} */
export function clientsPage(view, ring) {
  /** @type {Resource<Adoption>} */
  const resource = read(ringPath(ring, 'watchers'));
  if (!resource.data) return [card('Adoption by server', null, placeholder(resource))];
  const { epoch, watchers, adopted, servers, slowest, forks } = resource.data;
  const members = ring.nodes.filter((node) => node.member);
  const current = members.filter((node) => node.adopted_epoch === ring.epoch);
  const isKnown = servers.some((server) => !server.trouble);
  const byServer = table(view, 'adoption', servers, [
    { title: 'Server', cell: (server) => [server.endpoint, server.trouble && note(server.trouble)] },
    {
      title: 'Adopted',
      numeric: true,
      cell: ({ trouble, adopted, watchers }) =>
        trouble ? UNKNOWN : bar(`${count(adopted)} / ${count(watchers)}`, adopted, watchers),
    },
    { title: 'Time to 50%', numeric: true, cell: (server) => duration(server.after_50_ms) },
    { title: 'Time to 99%', numeric: true, cell: (server) => duration(server.after_99_ms) },
    { title: 'Time to 100%', numeric: true, cell: (server) => duration(server.after_100_ms) },
  ]);
  const lagging = table(view, 'watchers', slowest, [
    { title: 'Name', sort: (watcher) => watcher.name, cell: (watcher) => h('bdi', {}, watcher.name || UNKNOWN) },
    { title: 'Address', cell: (watcher) => watcher.address },
    { title: 'Server', cell: (watcher) => watcher.server },
    { title: 'Epoch', numeric: true, sort: (watcher) => Number(watcher.applied), cell: (watcher) => watcher.applied },
    { title: 'Last report', numeric: true, cell: (watcher) => lastReport(watcher.reported_ms_ago) },
    { title: 'Snapshot age then', numeric: true, cell: (watcher) => duration(watcher.age_ms) },
    { title: 'Connected for', numeric: true, cell: (watcher) => duration(watcher.open_ms) },
  ]);
  const mismatches = forks.map(({ name, address, server, epoch }) =>
    h(
      'p',
      { class: 'callout critical' },
      h('bdi', {}, name),
      ` at ${address} and server ${server} had different snapshots for epoch ${epoch}.`,
    ),
  );
  return [
    h(
      'dl',
      { class: 'stats' },
      stat('Ring epoch', ring.epoch),
      stat('Watchers', isKnown ? count(watchers) : UNKNOWN, isKnown && `${count(watchers - adopted)} lagging`),
      stat(
        'Watcher adoption',
        percent(watchers > 0 ? adopted / watchers : null),
        watchers > 0 && `${count(adopted)} at epoch ${epoch}`,
      ),
      !ring.external &&
        stat(
          'Node adoption',
          isFromLeader() ? `${count(current.length)} / ${count(members.length)}` : UNKNOWN,
          `at epoch ${ring.epoch}`,
        ),
    ),
    card('Adoption by server', null, byServer, mismatches),
    card(
      'Lagging watchers',
      null,
      slowest.length > 0 ? lagging : note(isKnown ? 'No watcher is lagging.' : 'No server has responded.'),
    ),
  ];
}
