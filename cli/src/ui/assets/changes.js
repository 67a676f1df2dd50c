// The running transition, and the changes that are queued or finished.

/** @import { Change, External, Repartition, Resource, Ring, Transition } from './types.js' */

import { isFromLeader, read, ringPath } from './api.js';
import { badge, card, h, note, placeholder, prose, stat } from './dom.js';
import { bytes, count, duration, plural, rate, time, UNKNOWN } from './format.js';
import { pauseRecord } from './history.js';
import { paginate } from './table.js';

/** Indexed by the step's wire value. */
const STEPS = ['Queued', 'Prepared', 'Writing', 'Copying', 'Catching up', 'Verified', 'Joint', 'Switched', 'Done'];
const ROLLING_BACK = 9;
const PHASES = { copying: 'Copying', verifying: 'Verifying', catching_up: 'Catching up', stopped: 'Cutover' };

/** @param {Change} change */
const isOpen = ({ state }) => state === 'queued' || state === 'running';

/** @type {(names: string[], step: number) => Element} */
function lifecycle(names, step) {
  const current = Math.min(step, names.length - 1);
  const items = names.map((name, index) =>
    h('li', { class: index < current && 'passed', 'aria-current': index === current && 'step' }, name),
  );
  return h('ol', { class: 'steps', 'aria-label': 'Lifecycle' }, items);
}

/** @type {(view: URLSearchParams, name: string, title: string | null, reasons: string[]) => Element | false} */
function blockers(view, name, title, reasons) {
  const { items, pager } = paginate(view, name, reasons, 3);
  const list = h(
    'ul',
    {},
    items.map((reason) => h('li', {}, prose(reason))),
  );
  return items.length > 0 && h('div', { class: 'callout' }, title && h('strong', {}, title), list, pager);
}

/** @type {(view: URLSearchParams, ring: Ring, transition: Transition) => Element} */
function transitionPanel(view, ring, transition) {
  if (ring.external) return switchPanel(view, ring.external, transition);
  const { copies, copied, verified } = transition;
  const progress = copied < copies && ring.paused === null ? ring.progress : null;
  const ofCopies = (/** @type {number} */ done) => `${isFromLeader() ? count(done) : UNKNOWN} / ${count(copies)}`;
  const chain = ring.transitions_left !== null && `${plural(ring.transitions_left, 'transition')} left`;
  return h(
    'div',
    { class: 'stack' },
    transition.balances && h('h3', {}, `balancing load: ${plural(transition.changed_ranges, 'slot')}`),
    lifecycle(transition.step === ROLLING_BACK ? STEPS.with(-1, 'Rolling back') : STEPS, transition.step),
    h(
      'dl',
      { class: 'stats' },
      stat('Copied', ofCopies(copied), isFromLeader() && bytes(transition.copied_bytes)),
      // A cache verifies no copies.
      stat('Verified', ring.kind === 'cache' && !ring.exclusive ? UNKNOWN : ofCopies(verified), chain),
      stat(
        'Rate',
        progress?.bytes_per_second == null ? UNKNOWN : `${bytes(progress.bytes_per_second)}/s`,
        progress?.copies_per_second != null && `${rate(progress.copies_per_second)} replicas/s`,
      ),
      stat('Time left', duration(progress?.eta_ms), progress && 'until copying ends'),
    ),
    copies > 0 && h('progress', { value: copied, max: copies, 'aria-label': 'Replicas copied' }),
    blockers(view, 'blockers', 'Waiting for', transition.waiting_for),
  );
}

/**
 * An external ring switches its slots move by move, and knows no data sizes.
 * @type {(view: URLSearchParams, external: External, transition: Transition) => Element}
 */
function switchPanel(view, { switched_slots: switched, remaining_slots: remaining }, transition) {
  const total = switched + remaining;
  return h(
    'div',
    { class: 'stack' },
    h('dl', { class: 'stats' }, stat('Slots switched', `${count(switched)} / ${count(total)}`)),
    total > 0 && h('progress', { value: switched, max: total, 'aria-label': 'Slots switched' }),
    blockers(view, 'blockers', 'Waiting for', transition.waiting_for.toReversed()),
  );
}

/** @type {(view: URLSearchParams, running: Repartition) => Element} */
function repartitionPanel(view, running) {
  return h(
    'div',
    { class: 'stack' },
    h('h3', {}, `repartition to ${running.hash} with seed ${running.seed}`),
    lifecycle(Object.values(PHASES), Object.keys(PHASES).indexOf(running.phase)),
    h(
      'dl',
      { class: 'stats' },
      stat('Copied', `${running.copied_percent}%`, bytes(running.copied_bytes)),
      stat('Verified', `${running.verified_percent}%`),
    ),
    blockers(view, 'blockers', 'Waiting for', running.waiting_for),
  );
}

/** @type {(view: URLSearchParams, ring: Ring, change: Change) => import('./dom.js').Child[]} */
function details(view, ring, change) {
  if (!isOpen(change)) return [change.reason && note(change.reason)];
  if (ring.transition?.changes.includes(change.id)) return [];
  /** @type {Resource<{ behind: string[], waiting_for: string[] }>} */
  const resource = read(ringPath(ring, 'changes', change.id));
  if (!resource.data) return [placeholder(resource)];
  const { behind, waiting_for: reasons } = resource.data;
  return [
    reasons.length === 0 && behind.length > 0 && note(`Queued behind #${behind.join(', #')}`),
    blockers(view, `blockers${change.id}`, change.state === 'queued' ? null : 'Waiting for', reasons),
  ];
}

/** @type {(view: URLSearchParams, ring: Ring, name: string, changes: Change[]) => Element} */
function changeList(view, ring, name, changes) {
  const { items, pager } = paginate(view, name, changes, 3);
  const rows = items.map((change) => {
    const title = h('h3', { class: 'grow' }, [change.kind, change.node, change.about].filter(Boolean).join(' '));
    const head = h('div', { class: 'row' }, h('span', { class: 'muted' }, `#${change.id}`), title, badge(change.state));
    return h('li', { class: 'stack' }, head, details(view, ring, change));
  });
  return h('div', { hidden: rows.length === 0 }, h('ul', { class: 'stack' }, rows), pager);
}

/** @type {(ring: Ring) => Element} */
function pauseNotice(ring) {
  const record = pauseRecord(ring);
  const since = record?.time_ms ?? ring.conditions.find(({ code }) => code === 'ring_paused')?.since_ms;
  const origin = (record ? ` by ${record.actor}` : '') + (since ? ` on ${time(since)}` : '');
  return h('p', { class: 'callout warning' }, `The ring was paused${origin}: ${ring.paused}`);
}

/** @type {(view: URLSearchParams, ring: Ring) => Element} */
export function changesCard(view, ring) {
  const { transition, repartition, wave, paused } = ring;
  const changes = ring.changes.toSorted((a, b) => Number(a.id) - Number(b.id));
  const inState = (/** @type {string} */ state) => changes.filter((change) => change.state === state);
  const finished = changes.filter((change) => !isOpen(change)).reverse();
  return card(
    'Changes',
    paused !== null && badge('paused'),
    h(
      'div',
      { class: 'stack' },
      changeList(view, ring, 'running', inState('running')),
      transition && transitionPanel(view, ring, transition),
      repartition && repartitionPanel(view, repartition),
      !transition && !repartition && !wave && !changes.some(isOpen) && note('No change is in progress.'),
      wave && note(`Handing over ${plural(wave.ranges, 'slot')} from ${wave.owner} to ${wave.successor}.`),
      paused !== null && pauseNotice(ring),
    ),
    changeList(view, ring, 'changes', [...inState('queued'), ...finished]),
  );
}
