// One timeline of a ring's recent epochs and audit entries.

/** @import { Audit, AuditRecord, Epoch, Resource, Ring } from './types.js' */

import { read, ringPath } from './api.js';
import { badge, card, h, note, placeholder, select, warning } from './dom.js';
import { time, UNKNOWN } from './format.js';
import { table } from './table.js';

/** @typedef {{ at: number, epoch: string, actor: string, event: import('./dom.js').Child[] }} Entry */

/** The most epochs that `annulus ui` returns. */
const MAX_EPOCHS = 50;

/**
 * One call begins and ends each of these. Its argument `enabled` says which.
 * @type {Record<string, Record<string, string>>}
 */
const TOGGLES = {
  pause_ring: { 'enabled=true': 'pause ring', 'enabled=false': 'resume ring' },
  hold_ring: { 'enabled=true': 'hold ring', 'enabled=false': 'unhold ring' },
};

/** @type {(ring: Ring) => Resource<Audit>} */
const readAudit = (ring) => read(ringPath(ring, 'audit'));

/**
 * The record of the pause that is in effect, if it is recent and the caller may read it.
 * @type {(ring: Ring) => AuditRecord | undefined}
 */
export function pauseRecord(ring) {
  const last = readAudit(ring).data?.records.findLast(
    ({ action, outcome }) => action === 'pause_ring' && outcome === 'applied',
  );
  return last?.details === 'enabled=true' ? last : undefined;
}

/** @type {(epoch: Epoch) => Entry} */
function epochEntry({ epoch, created_at_ms: at, changes }) {
  const event = changes.map((change) => h('p', {}, change));
  return { at: Number(at), epoch, actor: '', event: event.length > 0 ? event : [note('epoch published')] };
}

/** @type {(record: AuditRecord, ring: Ring) => Entry} */
function auditEntry({ time_ms: at, epoch, generation, actor, action, details, outcome, reason, error }, ring) {
  const toggle = TOGGLES[action]?.[details];
  return {
    at: Number(at),
    epoch: epoch && generation !== ring.generation ? `${epoch} (generation ${generation})` : (epoch ?? UNKNOWN),
    actor,
    event: [
      h('p', {}, h('strong', {}, toggle ?? action.replaceAll('_', ' ')), toggle ? ' ' : ` ${details} `, badge(outcome)),
      reason && h('p', { class: 'muted' }, 'Reason: ', h('bdi', {}, reason)),
      error && note(error),
    ],
  };
}

/**
 * Merges epochs and audit records, newest first. Times do not order them, because a leader's clock may have been wrong.
 * @type {(epochs: Epoch[], records: AuditRecord[], ring: Ring) => Entry[]}
 */
function timeline(epochs, records, ring) {
  const published = new Map(epochs.map((one) => [one.epoch, one.created_at_ms]));
  const placed = epochs.map((one) => ({
    generation: Number(ring.generation),
    epoch: Number(one.epoch),
    rank: 0,
    entry: epochEntry(one),
  }));
  // A record without an epoch stays next to the record before it.
  let place = { generation: 0, epoch: 0 };
  for (const [index, record] of records.entries()) {
    if (record.epoch) place = { generation: Number(record.generation), epoch: Number(record.epoch) };
    // The action that published an epoch shares its log entry, and so its time.
    const isCause = published.get(record.epoch ?? '') === record.time_ms;
    placed.push({ ...place, rank: isCause ? index - records.length : index + 1, entry: auditEntry(record, ring) });
  }
  placed.sort((a, b) => b.generation - a.generation || b.epoch - a.epoch || b.rank - a.rank);
  return placed.map(({ entry }) => entry);
}

/** @type {(view: URLSearchParams, ring: Ring) => Element[]} */
export function historyPage(view, ring) {
  /** @type {Resource<Epoch[]>} */
  const epochs = read(ringPath(ring, 'history'));
  const audit = readAudit(ring);
  const only = view.get('timeline.only') ?? '';
  const entries = timeline(
    only === 'audit' ? [] : (epochs.data ?? []),
    only === 'epochs' ? [] : (audit.data?.records ?? []),
    ring,
  );
  return [
    card(
      'Recent history',
      select('timeline.only', 'Show', only, [
        ['', 'Epochs and audit entries'],
        ['epochs', 'Epochs'],
        ['audit', 'Audit entries'],
      ]),
      !epochs.data && placeholder(epochs),
      !audit.data && audit.error && warning(`Audit entries are unavailable: ${audit.error}`),
      table(view, 'timeline', entries, [
        { title: 'Time', cell: (entry) => h('span', { class: 'muted nowrap' }, time(entry.at)) },
        { title: 'Epoch', cell: (entry) => entry.epoch },
        { title: 'Event', cell: (entry) => entry.event },
        { title: 'Actor', cell: (entry) => entry.actor },
      ]),
      only !== 'audit' && epochs.data?.length === MAX_EPOCHS && note(`Only the newest ${MAX_EPOCHS} epochs are shown.`),
      only !== 'epochs' &&
        audit.data?.more &&
        note(`Older audit records exist; see \`annulus audit ${ring.ring} --limit 1000\`.`),
    ),
  ];
}
