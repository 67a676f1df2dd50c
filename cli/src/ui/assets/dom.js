// Element builders. Strings always become text nodes, so cluster data is never parsed as markup.

/** @typedef {Node | string | number | false | null | undefined} Child */
/** @typedef {Record<string, string | number | boolean | null | undefined>} Attributes */

/**
 * @param {Element} element
 * @param {Attributes} attributes
 * @param {(Child | Child[])[]} children
 */
function fill(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (value !== false && value != null) element.setAttribute(name, value === true ? '' : String(value));
  }
  for (const child of children.flat()) {
    if (child !== false && child != null) element.append(typeof child === 'number' ? String(child) : child);
  }
  return element;
}

/** @typedef {(tag: string, attributes?: Attributes, ...children: (Child | Child[])[]) => Element} Builder */

/** @type {Builder} */
export const h = (tag, attributes = {}, ...children) => fill(document.createElement(tag), attributes, children);

/** @type {Builder} */
export const svg = (tag, attributes = {}, ...children) =>
  fill(document.createElementNS('http://www.w3.org/2000/svg', tag), attributes, children);

/**
 * Makes `current` equal to `next` in place, which preserves focus, typed text, selection and scrolling.
 * @param {Element} current
 * @param {Element} next
 */
export function patch(current, next) {
  for (const name of current.getAttributeNames()) {
    if (!next.hasAttribute(name)) current.removeAttribute(name);
  }
  for (const name of next.getAttributeNames()) {
    const value = next.getAttribute(name) ?? '';
    if (current.getAttribute(name) !== value) current.setAttribute(name, value);
  }
  const [olds, news] = [[...current.childNodes], [...next.childNodes]];
  news.forEach((child, index) => {
    const old = olds[index];
    if (!old) current.append(child);
    else if (old.isEqualNode(child)) return;
    else if (
      old instanceof Element &&
      child instanceof Element &&
      old.tagName === child.tagName &&
      old.id === child.id
    ) {
      patch(old, child);
    } else old.replaceWith(child);
  });
  for (const old of olds.slice(news.length)) old.remove();
  if (current instanceof HTMLInputElement || current instanceof HTMLSelectElement) {
    const value = current.getAttribute('value') ?? '';
    if (current.value !== value) current.value = value;
  }
}

/** @type {(title: string, aside: Child | Child[], ...body: (Child | Child[])[]) => Element} */
export const card = (title, aside, ...body) =>
  h('section', { class: 'card', 'aria-label': title }, h('header', {}, h('h2', {}, title), aside), ...body);

/** @type {(label: string, value: Child, detail?: Child | Child[]) => Element} */
export const stat = (label, value, detail) =>
  h('div', {}, h('dt', {}, label), h('dd', { class: 'value' }, value), h('dd', { class: 'muted' }, detail));

const TONES = Object.entries({
  ok: ['ok', 'healthy', 'live', 'active', 'done', 'applied', 'committed', 'current', 'balanced'],
  warning: [
    'warning',
    'suspect',
    'recovering',
    'maintenance',
    'offline',
    'stale',
    'paused',
    'slow',
    'lagging',
    'aborted',
    'limited',
    'full',
    'unsupported',
    'backoff',
    'held',
  ],
  critical: ['critical', 'down', 'unreachable', 'diverged', 'refused', 'rejected'],
  info: ['running', 'joining', 'copying', 'catching_up', 'draining', 'open', 'moving', 'suggesting', 'claimed'],
});

/** @param {string} state */
export function badge(state) {
  const tone = TONES.find(([, states]) => states.includes(state))?.[0] ?? '';
  return h('span', { class: `badge ${tone}` }, state.replaceAll('_', ' '));
}

/**
 * Renders the commands and flags in a message as code. Other backticks can be a user's, and stay text.
 * @param {string} message
 */
export const prose = (message) =>
  message.split(/`((?:annulus |--)[^`]*)`/).map((part, index) => (index % 2 ? h('code', {}, part) : part));

/** @param {string} message */
export const note = (message) => h('p', { class: 'muted' }, prose(message));

/** @param {string} message */
export const warning = (message) => h('p', { class: 'callout warning' }, prose(message));

/** @type {(text: string, value: number, max: number) => Element} */
export const bar = (text, value, max) =>
  h('span', { class: 'bar' }, text, h('progress', { value, max: max || 1, 'aria-hidden': 'true' }));

/**
 * A button that sets the view parameter `name`.
 * @type {(name: string, value: string | number, label: Child | Child[], attributes?: Attributes) => Element}
 */
export const button = (name, value, label, attributes) =>
  h('button', { type: 'button', name, value, ...attributes }, label);

/** @type {(name: string, label: string, value: string, options: [value: string, label: string][]) => Element} */
export const select = (name, label, value, options) =>
  h(
    'select',
    { name, value, 'aria-label': label },
    options.map(([option, text]) => h('option', { value: option, selected: option === value }, text)),
  );

/**
 * Stands in for a resource that has no data.
 * @param {{ error: string | null }} resource
 */
export const placeholder = ({ error }) => (error ? warning(error) : note('Loading…'));
