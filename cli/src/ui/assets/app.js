// The page frame and its events. The page is a function of the polled data and of the view
// parameters, which controls set by name and the URL fragment stores.

/** @import { Cluster, Ring } from './types.js' */

import { readCluster, staleness, startPolling, track } from './api.js';
import { balanceCards } from './balance.js';
import { changesCard } from './changes.js';
import { clientsPage } from './clients.js';
import { badge, card, h, note, patch, placeholder, prose, select } from './dom.js';
import { duration } from './format.js';
import { healthCard, serversCard, summary, withReachability } from './health.js';
import { historyPage } from './history.js';
import { loadCard, recordLoad } from './load.js';
import { lookup } from './lookup.js';
import { moveCards } from './moves.js';
import { nodesCard } from './nodes.js';
import { plansPage } from './plans.js';
import { ringCard } from './ring.js';

/** @typedef {(view: URLSearchParams, ring: Ring, cluster: Cluster) => Element[]} Page */

/** @type {Page} */
function overviewPage(view, reported, cluster) {
  const ring = withReachability(reported);
  return [
    summary(ring, cluster),
    h(
      'div',
      { class: 'columns' },
      ringCard(view, ring, lookup(view, ring)),
      h('div', { class: 'stack' }, changesCard(view, ring), healthCard(view)),
    ),
    ...moveCards(view, ring),
    nodesCard(view, ring),
    serversCard(view, cluster),
  ];
}

/** @type {{ id: string, title: string, render: Page }[]} */
const PAGES = [
  { id: 'overview', title: 'Overview', render: overviewPage },
  { id: 'load', title: 'Load', render: (view, ring) => [loadCard(view, ring), ...balanceCards(view, ring)] },
  { id: 'plans', title: 'Plans', render: plansPage },
  { id: 'history', title: 'History', render: historyPage },
  { id: 'clients', title: 'Clients', render: clientsPage },
];

let view = new URLSearchParams(location.hash.slice(1));
let scheduled = false;

const currentPage = () => PAGES.find(({ id }) => id === view.get('page')) ?? PAGES[0];

function content() {
  const resource = readCluster();
  const cluster = resource.data;
  if (!cluster) return { rings: [], cards: [placeholder(resource), healthCard(view)], state: 'connecting' };
  if (!resource.error) recordLoad(cluster, resource.updated);
  const rings = cluster.rings.map(({ ring }) => ring);
  // Pinned, so that creating another ring does not switch the page to it.
  if (!view.get('ring') && rings.length > 0) view.set('ring', rings[0]);
  const name = view.get('ring');
  const ring = cluster.rings.find(({ ring }) => ring === name);
  if (ring) return { rings, cards: currentPage().render(view, ring, cluster), state: 'live' };
  const message = name ? `Ring ${name} does not exist.` : 'There are no rings yet. See `annulus ring create --help`.';
  return {
    rings,
    cards: [card('Ring', null, note(message)), healthCard(view), serversCard(view, cluster)],
    state: 'live',
  };
}

/** @type {(rings: string[], state: string) => Element} */
function toolbar(rings, state) {
  const ring = view.get('ring') ?? '';
  const names = [...new Set([...rings, ring])];
  const links = PAGES.map(({ id, title }) =>
    h(
      'a',
      { href: `#${new URLSearchParams({ ring, page: id })}`, 'aria-current': id === currentPage().id && 'page' },
      title,
    ),
  );
  return h(
    'div',
    { class: 'toolbar' },
    h('h1', {}, h('img', { src: 'icon.svg', alt: '', width: 22, height: 22 }), 'Annulus'),
    h(
      'span',
      {},
      ring &&
        select(
          'ring',
          'Selected ring',
          ring,
          names.map((name) => [name, name]),
        ),
    ),
    h('nav', {}, links),
    h('span', { role: 'status', 'aria-label': 'Connection' }, badge(state)),
    select('theme', 'Theme', document.documentElement.dataset.theme ?? '', [
      ['', 'System theme'],
      ['light', 'Light'],
      ['dark', 'Dark'],
    ]),
  );
}

function render() {
  const { rings, cards, state } = track(content);
  const stale = staleness();
  const banner =
    stale &&
    h(
      'p',
      { class: 'banner warning' },
      h('strong', { role: 'alert' }, 'This data is stale.'),
      ` Last update ${duration(stale.age)} ago. `,
      prose(stale.error ?? 'Waiting for a response.'),
    );
  const { id, title } = currentPage();
  const header = h('header', {}, toolbar(rings, stale ? 'stale' : state), banner);
  document.title = [view.get('ring'), title, 'Annulus'].filter(Boolean).join(' · ');
  patch(document.body, h('body', {}, header, h('main', { id, class: stale && 'stale' }, cards)));
}

function scheduleRender() {
  if (scheduled) return;
  scheduled = true;
  requestAnimationFrame(() => {
    scheduled = false;
    render();
  });
}

/** @param {string} [theme] The theme to switch to and remember. Without it, the remembered theme is restored. */
function applyTheme(theme) {
  try {
    theme ??= localStorage.getItem('theme') ?? '';
    localStorage.setItem('theme', theme);
  } catch {
    // The browser blocks storage, so the choice lasts until the next reload.
  }
  document.documentElement.dataset.theme = theme ?? '';
}

/** @type {(name: string, value: string) => void} */
function set(name, value) {
  if (name === 'ring') view = new URLSearchParams({ page: currentPage().id });
  // Sorting or filtering a table returns to its first page.
  view.delete(`${name.split('.')[0]}.page`);
  if (name === 'theme') applyTheme(value);
  else if (value) view.set(name, value);
  else view.delete(name);
  render();
  // Keys can be sensitive, so they stay out of the browser's history.
  const stored = new URLSearchParams([...view].filter(([parameter]) => !parameter.startsWith('key')));
  history.replaceState(null, '', `#${stored}`);
}

addEventListener('hashchange', () => {
  view = new URLSearchParams(location.hash.slice(1));
  render();
});

addEventListener('input', ({ target }) => {
  if (target instanceof HTMLInputElement || target instanceof HTMLSelectElement) set(target.name, target.value);
});

addEventListener('submit', (event) => event.preventDefault());

addEventListener('click', ({ target }) => {
  if (!(target instanceof Element)) return;
  const [button, node] = [target.closest('button'), target.getAttribute('data-node')];
  if (button) set(button.name, button.value);
  else if (node) set('node', node === view.get('node') ? '' : node);
});

addEventListener('keydown', (event) => {
  const { key, target } = event;
  if (event.ctrlKey || event.metaKey || event.altKey || target instanceof HTMLInputElement) return;
  const step = { ArrowRight: 1, ArrowLeft: -1 }[key];
  if (key === '/') document.getElementById('key')?.focus();
  else if (key === 'Escape') set('node', '');
  else if (step && target instanceof SVGElement) {
    const nodes = [...target.querySelectorAll('[data-node]')].map((arc) => arc.getAttribute('data-node'));
    const index = nodes.indexOf(view.get('node'));
    set('node', nodes.at(index < 0 ? Math.min(step, 0) : (index + step) % nodes.length) ?? '');
  } else return;
  event.preventDefault();
});

applyTheme();
startPolling(scheduleRender);
render();
