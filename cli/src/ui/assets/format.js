// Formats figures for display. An unknown figure is a dash, never zero.

/** @typedef {string | number | null | undefined} Figure */

export const UNKNOWN = '–';

const integer = new Intl.NumberFormat('en', { maximumFractionDigits: 0 });
const timestamp = new Intl.DateTimeFormat('en', { dateStyle: 'medium', timeStyle: 'long', hourCycle: 'h23' });

/** @type {(format: (value: number) => string) => (figure: Figure) => string} */
const optional = (format) => (figure) => (figure == null ? UNKNOWN : format(Number(figure)));

export const count = optional((value) => integer.format(value));
export const rate = optional((value) => (value > 0 && value < 10 ? value.toFixed(1) : integer.format(value)));
export const percent = optional((fraction) => `${(fraction * 100).toFixed(fraction > 0 && fraction < 0.02 ? 2 : 1)}%`);
export const ratio = optional((value) => value.toFixed(2));
export const time = optional((ms) => timestamp.format(ms));

/** Uses the same units and rounding as the CLI. */
export const bytes = optional((value) => {
  const units = ['B', 'KiB', 'MiB', 'GiB', 'TiB', 'PiB', 'EiB'];
  if (value < 1024) return `${Math.floor(value)} B`;
  const tenths = units.map((_, power) => Math.round((value * 10) / 1024 ** power));
  const power = tenths.findIndex((count, at) => at > 0 && count < 10240);
  return `${(tenths[power] / 10).toFixed(1)} ${units[power]}`;
});

export const duration = optional((ms) => {
  const seconds = Math.round(ms / 1000);
  const [minutes, hours] = [Math.floor(seconds / 60), Math.floor(seconds / 3600)];
  if (ms < 1000) return `${Math.round(ms)} ms`;
  if (minutes < 1) return `${seconds} s`;
  if (hours < 1) return `${minutes} min ${seconds % 60} s`;
  if (hours < 48) return `${hours} h ${minutes % 60} min`;
  return `${Math.floor(hours / 24)} days`;
});

/** @type {(value: number, noun: string) => string} */
export const plural = (value, noun) => `${count(value)} ${noun}${value === 1 ? '' : 's'}`;

/** Orders n2 before n10. */
export const compareNames = new Intl.Collator('en', { numeric: true }).compare;
