// A sortable table. Only one page of rows is in the document, whatever the size of the cluster.

import { button, h } from './dom.js';
import { compareNames, count } from './format.js';

/**
 * @template Row
 * @typedef {object} Column
 * @property {string} title
 * @property {(row: Row) => import('./dom.js').Child | import('./dom.js').Child[]} cell
 * @property {(row: Row) => string | number} [sort]
 * @property {boolean} [numeric] Right-aligned, and sorted largest first.
 */

/**
 * @template Row
 * @param {URLSearchParams} view
 * @param {string} name Prefix of the table's view parameters.
 * @param {Row[]} rows In their default order.
 * @param {Column<Row>[]} columns
 */
export function table(view, name, rows, columns, pageSize = 25) {
  const order = view.get(`${name}.sort`) ?? '';
  const descending = order.startsWith('-');
  const sorted = columns.find((column) => column.title === order.replace(/^-/, ''));
  const key = sorted?.sort;
  if (key) {
    rows = rows.toSorted((first, second) => {
      const [a, b] = descending ? [key(second), key(first)] : [key(first), key(second)];
      return typeof a === 'number' ? a - Number(b) : compareNames(a, String(b));
    });
  }
  const headers = columns.map((column) => {
    const { title, numeric, sort } = column;
    const nextDescending = column === sorted ? !descending : numeric;
    return h(
      'th',
      {
        scope: 'col',
        class: numeric && 'numeric',
        'aria-sort': column === sorted && (descending ? 'descending' : 'ascending'),
      },
      sort ? button(`${name}.sort`, nextDescending ? `-${title}` : title, title) : title,
    );
  });
  const { items, pager } = paginate(view, name, rows, pageSize);
  const body = items.map((row) =>
    h(
      'tr',
      {},
      columns.map((column) => h('td', { class: column.numeric && 'numeric' }, column.cell(row))),
    ),
  );
  const content = h('table', { 'aria-label': name }, h('thead', {}, h('tr', {}, headers)), h('tbody', {}, body));
  return h('div', {}, h('div', { class: 'scroll', tabindex: 0 }, content), pager);
}

/**
 * @template Item
 * @param {URLSearchParams} view
 * @param {string} name
 * @param {Item[]} all
 * @param {number} size
 */
export function paginate(view, name, all, size) {
  const last = Math.ceil(all.length / size) - 1;
  const clamp = (/** @type {number} */ page) => Math.max(0, Math.min(page, last));
  const page = clamp(parseInt(view.get(`${name}.page`) ?? '') || 0);
  const items = all.slice(page * size, (page + 1) * size);
  // A `disabled` button would lose the keyboard focus on the last page.
  /** @type {(label: string, to: number) => Element} */
  const step = (label, to) => button(`${name}.page`, clamp(to), label, { 'aria-disabled': String(clamp(to) === page) });
  const range = `${count(page * size + 1)}–${count(page * size + items.length)} of ${count(all.length)}`;
  const pager = last > 0 && h('div', { class: 'pager' }, range, step('Previous', page - 1), step('Next', page + 1));
  return { items, pager };
}
